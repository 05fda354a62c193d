# The differences from a kubelet that we keep. docs/reference/runtimes.md gives the reason for each `name`.
#
# An entry covers one differing fact if `fields` matches it, and if all patterns of `when` occur in the text of its
# difference. A `lasting` difference leads the pods apart, so it ends the comparison with that agent.

- name: additional variables
  fields: Variable.(POD_(NAME|NAMESPACE|UID|IP)|NODE_NAME|QD_VOLUMES|QD_CONTAINER_ID)
  when: ['^<.*\n\+']

- name: additional variables
  fields: Process.args
  when: ['^- (.*)\$\(HOSTNAME\)\n\+ \1']

- name: name server
  fields: Resolver.nameserver
  when: ['^- .*=10.43.0.10(.*)\n\+ .*=(127[.\d]+|\$NODE_IP)\1$']

- name: downward API on disk
  fields: Mount./v/(projected|downwardAPI)(-part)?
  when: ['^- .*=ro in memory\n\+ .*=ro$']

- name: read-only directories
  fields: Mode./(v/(configMap|secret|projected|downwardAPI)|var/run/secrets/).*
  when: ['^- .*=4([01]777 (.*)\n\+ .*=40755 \2|[23]777 (.*)\n\+ .*=42755 \3)$']

- name: owner of a token
  fields: Mode./(v/projected|var/run/secrets/).*token
  when: ['^> \{debug: .*, as: \d+\}', '^- .*=100640 0:(\d+)\n\+ .*=100640 \d+:\1$']

- name: subPath in a claim
  fields: Mode./v/(persistentVolumeClaim|ephemeral).*
  when: ['subPath: a/b', '^- .*=(4.)7.5 (.*)\n\+ .*=(\1)777 \2$']

- name: subPath in a claim
  fields: (Mode|File)./v/(persistentVolumeClaim|ephemeral)(-part|.*/a/b)/written
  when: ['subPath: a/b', '^<.*\n\+']

- name: subPath in a claim
  fields: Status.state
  lasting: true
  when:
  - '^> .*claimName: \$H, readOnly: true.*container: (\S+),.*subPath: a/b.*\n(.*\n)*- Status \1 .*CreateContainerConfigError\n\+ .*=(running|terminated)'

- name: more status fields
  fields: Status.(user|(state|lastState).signal)
  when: ['^<.*\n\+']

- name: more status fields
  fields: Status.volumeMounts
  when: ['^< process', 'IfPossible', '^- (.*)Disabled.*\n\+ \1Enabled']

- name: pod-level resources
  fields: Pod.resources
  when: ['\A(?![\s\S]*^> \{pod: \{resources)[\s\S]*^- .*\Z|^- .*(limits: \{cpu: 1,).*( memory: 200Mi).*\n\+ .*\1\2']

- name: pod-level resources
  fields: Status.resources
  when: ['^> \{pod: \{resources', '^- .*limits: \{[^}]*(cpu: 1|memory: 200Mi).*\n\+ (?!.*\1\b).*=\{limits']

- name: pod-level resources
  fields: File./v/.*/amount
  when: ['^> \{pod: \{resources', 'resource: limits', '^- .*=(\$NODE_MEMORY\S*\n\+ .*=(200|209715200)|(?!500$)\d+\n\+ .*=(1|1000))$']

- name: pod without its volumes
  fields: Pod.podIPs?|Endpoint.*|Condition.PodReadyToStartContainers
  when: ['^<.* phase=(Pending|Failed)\n< Status', '\A(?![\s\S]*^< Status .*(ErrImagePull|ConfigError))', '^<.*\n\+|^- .*status:False\n\+ .*status:True']

- name: pod without its volumes
  fields: &edited Pod.allocatedResources|Status.(image|resources|allocatedResources)
  when: ['^<.* phase=Pending\n< Status', '^- .*\n\+', '^> \{(image|resize)']

- name: pod without its volumes
  fields: &generations Generation.*|Pod.observedGeneration
  when: ['^<.* phase=Pending\n< Status', &newer '^- .*=(1\n\+ .*=[2-9]|2\n\+ .*=[3-9]|3\n\+ .*=[4-9]|4\n\+ .*=[5-9])$']

- name: pod without its volumes
  fields: Status.*
  when: ['^<.* phase=Pending\n< Status', '^<.*\n\+ Status debug-1']

- name: pod without its volumes
  fields: Pod.phase
  lasting: true
  when: ['^> \{stop: deadline', '^<.* phase=Pending\n< Status', '^\+ .*=Failed']

- name: status during termination
  fields: Condition.(ContainersReady|Ready|AllContainersRestarting)
  when: ['^> \{stop: deadline', '^<.* phase=(Running|Pending)', '^- .*PodFailed.*\n\+ .*status:False']

- name: status during termination
  fields: Status.(state|ready|started)
  when: ['^> \{stop', '^< Runs (\S+) events=.*ended\n(.*\n)*< Status \1 state=running.*\n(.*\n)*\+ Status \1 .*=(terminated|false)']

- name: status during termination
  fields: Status.ready
  when: ['^> \{stop', '^< Runs (init-\d) events=.*ended\n(.*\n)*< Status \1 state=running.*\n(.*\n)*\+ Status \1 ready=true']

- name: status during termination
  fields: Condition.(ContainersReady|Ready)|Endpoint.conditions
  when:
  - '^> \{stop'
  - '^< Runs ((?:main|sidecar)-\d) events=.*ended\n(.*\n)*< Status \1 state=running'
  - '^\+ .*(status:False|serving:false)'

- name: status during termination
  fields: Status.(ready|started)
  when: ['^> \{stop: deadline', 'Probe', '^<.* phase=(Running|Pending)', '^- .*=true\n\+ .*=false']

- name: status during termination
  fields: Status.state
  when: ['^> \{stop', '^<.* phase=(Running|Pending)', '^- .*=(waiting reason:(PodInit|ContainerCreat)|term).*\n\+ .*=waiting']

- name: status during termination
  fields: Condition.Initialized
  when:
  - '^> \{stop'
  - '^< Runs init-\d events=.*SIG\w+ ended\n(.*\n)*< Runs sidecar-\d events=.*SIG\w+ ended'
  - '\A(?![\s\S]*^< Status init-\d state=(?!terminated containerID exitCode:0 ))'
  - '^- .*ContainersNotInitialized status:False\n\+ .*status:True'

- name: status of a finished pod
  fields: *edited
  when: ['^<.* phase=(Succeeded|Failed)', '^- .*\n\+', '^> \{(image|resize)']

- name: status of a finished pod
  fields: *generations
  when: ['^<.* phase=(Succeeded|Failed)', *newer]

- name: status of a finished pod
  fields: Status.*
  when: ['^<.* phase=(Succeeded|Failed)', '^<.*\n\+ Status debug-1']

- name: end of a pending pod
  fields: Condition.(ContainersReady|Ready|AllContainersRestarting)
  when: ['^<.* phase=Failed', '^- .*status:False\n\+ .*PodFailed']

- name: end of a pending pod
  fields: Status.state
  when: ['^<.* phase=Failed', '^- .*waiting.*\n\+ .*ContainerStatusUnknown']

- name: last state
  fields: Status.lastState
  when: ['^- .*=\n\+ .*=terminated|^- .*RestartingAllContainers\n\+ .*RestartingAllContainers']

- name: last state
  fields: Status.(state|lastState)
  when: ['^> \{stop', '^- Status (\S+) .*\n\+ .*=(terminated|$)', '^< Runs (\S+) .*ended\n(.*\n)*< Status \1 .*StatusUnknown\n(.*\n)*- Status \1 ']

- name: last state
  fields: Status.(state|lastState)
  when: ['^> \{stop', '^- (.*) (reason.*)\n\+ \1 message:witness: .* \2$']

- name: replacement that waits
  fields: Status.state
  lasting: true
  when: ['^> \{(image|resize|probe|hang).*\n<', '^- .*=terminated.*\n\+ .*=waiting reason:(ErrImagePull|CreateContainer)']

- name: eviction for storage
  fields: Pod.phase|Status.state
  lasting: true
  when: ['^> \{fill.*\n<', '^- .*=(Succeeded\n\+ .*=Failed|terminated.*StatusUnknown.*\n\+ .*=terminated)']

- name: forced deletion
  fields: Runs.events
  when: ['^> \{stop: force', '^- .*=(.*)runs\n\+ .*=\1(SIG\w+ )?ended$']

- name: subPath of a hostPath
  fields: Status.state
  lasting: true
  when:
  - '^> .*hostpath/(new\}.*subPath|(key|new), type: File.*subPath: \.)'
  - '^- .*CreateContainerConfigError\n\+ .*=(running|terminated)'

- name: subPath of a hostPath
  fields: Order.starts
  when: ['^> .*hostpath/new\}.*main-1.*subPath.*\n> .*hostpath/new\}.*main-2', '^- .*=(.*)main-2 main-1(.*)\n\+ .*=\1main-1 main-2\2$']

- name: subPath of a missing key
  fields: File./v/(configMap|secret|projected)-part|Link./v/(configMap|secret|projected)(-part)?/(key|folder)
  lasting: true
  when: ['subPath', '^> \{source.*data: \{.*\n<', '^<.*\n\+ .*=(is a directory|\.\.data/\w+)$']

- name: two reasons to wait
  fields: Status.state
  when: ['^- .*=waiting reason:ErrImagePull\n\+ .*=waiting reason:CreateContainerConfigError']

- name: two reasons to wait
  fields: Mode./v/.*/(key|folder|a|a/b)
  when: ['subPath', '^<.*=waiting reason:(ErrImagePull|CreateContainerConfigError)', '^<.*\n\+ .*=4']

- name: optional file of a variable
  fields: Status.state
  lasting: true
  when: ['path: no, key: \w+, optional: true', '^- Status main-1 .*CreateContainerConfigError\n\+ .*=(running|terminated)']

- name: optional file of a variable
  fields: Status.state
  lasting: true
  when:
  - 'init-1, acts: \{start: lasts[\s\S]*path: written, key: \w+, optional: true(?![\s\S]*\{write: init-1[\s\S]*\{end: init-1, code: 0)'
  - '^- Status main-1 .*CreateContainerConfigError\n\+ .*=(running|terminated)'
