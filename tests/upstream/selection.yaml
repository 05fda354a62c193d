# The set "other". Read a test before you select it: none may contact an address outside the test machines.

# A test with any further label `Feature:` does not run.
features:
  - CBOR
  - ComprehensiveNamespaceDraining
  - EnvFiles
  - EphemeralStorage
  - Example
  - HostAccess
  - HPA
  - InPlacePodVerticalScaling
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
  Tests that deploy a driver for ResourceClaims. Quarterdeck only stores these claims, and allocates none.:
    - '\[DRA\] control plane'
  The 28 tests of the autoscaler that keep processors busy for minutes. On two cores, they would starve the others.:
    - 'Horizontal pod autoscaling \((configurable tolerance|non-default behavior|scale resource. CPU)'
  Tests that contact an outside address or registry.:
    - DNS configMap nameserver
    - CockroachDB
    - pull image from invalid registry
  Tests that need a runtime handler named `test-handler` on each node.:
    - should run a Pod requesting a RuntimeClass with scheduling
  Tests that load AppArmor profiles into the host's kernel.:
    - AppArmor load

# A test that fails with such a message is not judged if the command fails on the host, too. Before you add an entry,
# show that the test also fails with RUNTIME=kubelet.
limits of the host:
  Root lacks CAP_SYS_RESOURCE on this host, so no container gets a negative OOM score.:
    command: choom --adjust=-997 true
    message: oom_score_adj value 0 not equal to expected -997
  This kernel has no dummy links.:
    command: unshare --net ip link add type dummy
    message: type dummy.*(Operation not supported|Unknown device type)

known failures:
  Quarterdeck has only one range for Services.:
    - Service CIDRs should create Services and serve on different Service CIDRs
  The test demands the names of kube-apiserver's internal start-up hooks.:
    - health handlers should contain necessary checks
  The test changes mounts in a kubelet's own folders, and runs crictl on the node.:
    - should remount stale subpath bind mount
  Agents that run as root give pods no user namespace, so they refuse pods that turn `hostUsers` off.:
    - HostUsers (metrics should report|must create the user namespace|should mount all volumes|should set FSGroup)
    - should allow userns pod
  Only a pod with `spec.resources` reports pod-level resources in its status.:
    - pod-level resize with requests and limits add
  The default runtime treats every `mountPropagation` as `HostToContainer`.:
    - should propagate mounts within defined scopes
  The default runtime cannot make a raw device read-only, so it refuses the pod.:
    - 'block volmode.* concurrently access the single read-only volume'
  Quarterdeck does not serve the deprecated ComponentStatus.:
    - should get componentstatuses
  Metrics have only the text format.:
    - NativeHistograms
  Quarterdeck has neither `/metrics/slis` nor `kubelet_terminated_containers_total`.:
    - should grab all metrics slis from API server
    - should report terminated_containers_total metric
  The annotation `topology-mode` has no effect. Its successor `trafficDistribution` works.:
    - Topology Hints should distribute endpoints evenly
  Agents do not grow the file system on a local block device.:
    - loopback local block volume should support online expansion
  Unlike kube-proxy, agents do not raise the machine's `nf_conntrack_tcp_timeout_close_wait` to an hour.:
    - should set TCP CLOSE_WAIT timeout
  Agents do not serve kube-proxy's own ports.:
    - should check kube-proxy urls
