# The set "other". Read a test before you select it: none may contact an address outside the test machines.

# A test with any further label `Feature:` does not run.
features:
  - CBOR
  - ComprehensiveNamespaceDraining
  - EnvFiles
  - EphemeralStorage
  - Example
  - HostAccess
  - InPlacePodVerticalScaling
  - LocalhostNodePorts
  - NetworkPolicy
  - NodeAuthorizer
  - PodLevelResources
  - PodPriority
  - SchedulerAsyncPreemption
  - SupplementalGroupsPolicy
  - UserNamespacesSupport

left out:
  Tests that need a cloud, Windows, or a login to a node.:
    - '\[Provider:'
    - '\[sig-windows\]'
    - gce-localssd
    - '[Ww]hen kubelet restarts'
    - should work after restarting (apiserver|kube-proxy)
    - while kubelet is down
  Tests that need a CSI driver, or a server for NFS or iSCSI.:
    - '\[Driver: (csi-hostpath|iscsi|nfs3?)\]'
    - CSI Mock|MutableCSINodeAllocatableCount|Volume metrics
    - PersistentVolumes NFS|kubelet host cleanup with volume mounts|DynamicProvisioner External
  Tests that contact an outside address or registry.:
    - DNS configMap nameserver
    - CockroachDB
    - pull image from invalid registry
  Tests that load AppArmor profiles into the host's kernel.:
    - AppArmor load

known failures:
  Quarterdeck has only one range for Services.:
    - Service CIDRs should create Services and serve on different Service CIDRs
  The test demands the names of kube-apiserver's internal start-up hooks.:
    - health handlers should contain necessary checks
