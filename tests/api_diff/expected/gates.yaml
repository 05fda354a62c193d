# Fields that Kubernetes drops, most of them because their feature gates are off.
- &unowned
  deliberate: >-
    Nobody owns a field of a pod's spec or of a ResourceSlice that is dropped because its feature gate is off, or a
    dropped annotation about init containers. Kubernetes records an owner before it drops them.
  reason: Such an owner causes conflicts about a field that the object does not have.
  name: ^owner missing$
  kubernetes: "owns \\S*/(schedulingGroup|evictionResponders|bindMountOptions|defaultUser|(grpc|emptyDir)/mode|httpGet/protocol\
    |stopSignal|partitionTypeAttribute|skipNodeOperations\
    |pod\\.(alpha|beta)\\.kubernetes\\.io/init-containers)(/|$)"
- <<: *unowned
  case: alpha-fields|emptyDir(\.mode =| = \{"mode")|stop-signal|stopSignal
  name: ^owner (missing|extra)$
  path: \.(emptyDir|lifecycle)(\.\.)?$
  kubernetes: ""
- <<: *unowned
  mode: apply$
  name: ^(too lax|4\d\d instead of 409|cause missing)$
  kubernetes: "^409 Conflict: Apply failed[\\s\\S]*(init-containers|stopSignal|schedulingGroup|evictionResponders|defaultUser|partitionTypeAttribute)"
- deliberate: An update of a ResourceSlice that adds only dropped fields keeps its generation. Kubernetes counts it.
  reason: The stored spec has not changed.
  kind: ^ResourceSlice$
  case: ^api-diff-partitions|from api-diff-partitions|partitionTypeAttribute|skipNodeOperations|nodeAllocatableResources|compatibilityGroups|\b(ints|bools|strings|versions)\b
  name: ^generation$
  kubernetes: ^2$
  quarterdeck: ^1$
- &signal
  deliberate: A container keeps its `lifecycle.stopSignal`, as with Kubernetes' feature gate `ContainerStopSignals`.
  reason: Agents send that signal.
  name: ^other value$
  path: \.lifecycle(\.stopSignal)?$
  quarterdeck: '"SIG\w+"'
- <<: *signal
  case: '(stopSignal"?( =|:) "SIG|from stop-signal|stop-signal: .*\.lifecycle)'
  name: ^(generation|too strict|cause extra)$
  path: ^metadata\.generation$|\.lifecycle$|^spec(\.template(\.spec)?)?$
  quarterdeck: ""
- <<: *signal
  mode: apply$
  name: ^owner extra$
  quarterdeck: ""
- <<: *signal  # so the template has changed
  kind: ^DaemonSet$
  case: 'stopSignal"?( =|:) "SIG|from stop-signal'
  name: ^(other value|warning extra)$
  path: ^metadata\.annotations\.deprecated\.daemonset\.template\.generation$|^spec\.template\.metadata\.annotations\[\]$
  quarterdeck: '^"\d+"$|has no effect any more'
- &restriction
  deliberate: >-
    A pod keeps `bindMountOptions`, the `mode` of an `emptyDir` or a gRPC probe, and the `user` and `defaultUser` of a
    volume's files. Kubernetes drops them, because their feature gates are off.
  reason: They restrict the pod, so an agent enforces them or refuses the pod.
  name: ^(other value|owner extra|too strict|cause extra)$
  path: \.(bindMountOptions|defaultUser|(emptyDir|grpc)\.mode|(items\[\]|serviceAccountToken|clusterTrustBundle|podCertificate)\.user)(\[\])?$
- <<: *restriction  # so the spec has changed
  case: 'alpha-fields|bindMountOptions|defaultUser|"mode": "TLS"|emptyDir(\.mode =| = \{"mode")'
  name: ^(generation|too strict|cause extra)$
  path: ^metadata\.generation$|^spec(\.template(\.spec)?)?$
- &dropped-item
  gap: In a list that is dropped because its feature gate is off, nobody owns the missing name or quantity of an item.
  name: ^owner (missing|extra)$
  path: (scheduling\.resourceClaims|volumeHealth|storageHealth|nodeAllocatableResourceClaimStatuses(\[\]\.\w+)?)\[\](\.\.|\.name|\.resourceClaimName)?$
- <<: *dropped-item
  name: ^owner missing$
  path: ^status\.nodeAllocatableResourceClaimStatuses\[\]\.mapping\[\]\.quantity$
