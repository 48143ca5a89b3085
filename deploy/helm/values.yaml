# values.schema.json rejects unknown keys.

image:
  # Required. Build the image from deploy/container/Containerfile, at the same commit as this chart.
  repository: ""
  # Defaults to the chart's version. Use a unique tag for each build, because a machine pulls a tag only once.
  tag: ""
  # Such as sha256:…. It takes precedence over the tag.
  digest: ""
  # With Always, an edge cannot restart while the registry is down.
  pullPolicy: IfNotPresent
  # Names of Secrets, as `regcred` or `{name: regcred}`.
  pullSecrets: []

# Lets pods use the token audience `cinnabar:NAME:lookup`, which is known before the installation. Clusters must not share a name.
# It comes from the installation that has the control nodes.
clusterName: ""
clusterDomain: cluster.local

# Namespaces whose pods read secrets. Each gets the ConfigMap `cinnabar-ca`, which follows CA rotations. Only one installation can serve a
# namespace. Listed ones must exist at each upgrade, so select those that come and go by a label, such as `cinnabar-reader=true`.
# Before you list a namespace that was selected, delete its ConfigMap.
readerNamespaces: []
readerNamespaceSelector: ""

# Creates no PriorityClass or ClusterRole, for the tenant of one namespace. The edges of deleted Nodes are then not removed.
namespaced: false
# Leaves user and group ids to OpenShift. Also set edge.ephemeral, unless the edges may use root and host directories.
openshift: false

# Installs only edges, for control nodes that run elsewhere.
external:
  # As HOST:PORT.
  endpoints: []
  # From `cinnabar cluster ca export` and `cinnabar issuer audiences`. The setup pod follows later CA rotations.
  ca: ""
  pin: ""
  # Creates the Secret `cinnabar-observer`, with a token that lets the control nodes read this cluster's signing keys and Nodes.
  observer: false

control:
  # The number of voters: 3 or 5. Follow the manual to change it later.
  replicas: 3
  # Requires a machine for each voter. Disable it only for a trial.
  antiAffinity: true
  # The [[keeper]] sections of control.toml. The default one uses the Secret `cinnabar-control-keeper`.
  keepers:
    - {name: secret, kind: file, path: /keeper/key}
  # Kubernetes does not allow these two to change later.
  storage: 20Gi
  storageClass: ""
  # Exposes the API on port 7400 as the Service `cinnabar-control-external`: ClusterIP, NodePort or LoadBalancer.
  serviceType: ""
  serviceAnnotations: {}
  # The DNS names and IP addresses of that Service, for the certificates.
  names: []
  # An outgoing proxy for OIDC issuers, such as http://proxy.example.com:3128, and the domains that bypass it.
  httpsProxy: ""
  noProxy: []
  # Additional sections for control.toml.
  extraConfig: ""

  # `edge`, `setup` and `rotator` also take all of the following pod settings.
  # There is no memory limit, because an OOM-killed node needs just as much memory to restart.
  resources:
    requests:
      cpu: 250m
      memory: 512Mi
  # Linux is always selected.
  nodeSelector: {}
  tolerations: []
  affinity: {}
  # By default, control pods prefer different zones.
  topologySpreadConstraints: []
  # By default, the chart creates a class for control pods.
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}
  serviceAccountAnnotations: {}
  # These two are merged into the chart's own.
  podSecurityContext: {}
  securityContext: {}
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []
  extraInitContainers: []
  extraContainers: []
  hostAliases: []
  dnsConfig: {}

edge:
  # The environments that the setup creates in the account `default`, and admits these edges to. It does so once. Afterwards, use
  # `cinnabar environment set`, and replace the issuer rule kubernetes/NAMESPACE-edges.
  environments: []
  # Every machine with an edge gets the keys of those environments, and of the stores for all. Exclude machines that run untrusted work.
  nodeSelector: {}
  tolerations:
    - operator: Exists
  # The default excludes Fargate and virtual nodes.
  affinity: {}
  # The keys of the Node labels to copy to the edges, for rollout stages such as `canary=true`. The control nodes copy them, so a change
  # replaces the control pods.
  nodeLabels: []
  # The number or percentage of edges that an upgrade replaces at a time.
  maxUnavailable: 1
  # By default, the chart creates a class for edges. With system-node-critical, a kubelet that is short of memory or disk never evicts its
  # edge, but GKE allows that class only in namespaces with a ResourceQuota for it.
  priorityClassName: ""
  resources:
    requests:
      cpu: 50m
      memory: 256Mi
  keepers:
    - {name: secret, kind: file, path: /keeper/key}
  # Host directories. A second installation in the same Kubernetes cluster needs its own, and its own namespace.
  dataPath: /var/lib/cinnabar-edge
  socketPath: /run/cinnabar
  # Uses neither root nor host directories. There is then no socket, and each new edge pod needs the control nodes to start.
  ephemeral: false
  # Exposes lookups on port 7500 as the Service `cinnabar-edge-external`, for CI jobs and laptops.
  serviceType: ""
  serviceAnnotations: {}
  # These must differ from `control.names`.
  names: []
  # Serves Vault's KV read API on port 8200 of the edges' Services.
  vault: false
  # Additional sections for edge.toml.
  extraConfig: ""

setup:
  # Bootstraps the cluster, admits the edges and publishes the CA. Disable it to restore a backup into a new installation.
  enabled: true
  # A new cluster starts only once you have fetched its recovery key from pod 0 and confirmed your copy. For an unattended installation,
  # this stores the key in the Secret `cinnabar-bootstrap` instead. Anyone who reads it there can open every backup, so move it soon.
  recoveryKeyInSecret: false
  # By default, it has the `nodeSelector` and `tolerations` of `control`.
  resources:
    requests:
      cpu: 50m
      memory: 64Mi

# Rotates database passwords. Its token is the key `token` of the Secret `cinnabar-rotator`, which you create.
rotator:
  enabled: false
  image:
    # Required. Build the image from the Containerfile's target `rotator`, which adds the recipes and the databases' clients.
    repository: ""
    # Defaults to `image.tag`.
    tag: ""
    digest: ""
  replicas: 1
  # Required: rotator.toml, without `control`, `ca_file` and `token_file`. It is stored in a ConfigMap, so put no password here.
  config: ""
  # Secrets with the rotator's own database passwords, such as PGPASSWORD. Restart the Deployment after you change one.
  extraEnvFrom: []
  # By default, it has the `nodeSelector` and `tolerations` of `control`.
  resources:
    requests:
      cpu: 50m
      memory: 64Mi

backups:
  every: 1h
  keep: 48
  # Choose a class in a different failure domain from `control.storageClass`.
  storage: 20Gi
  storageClass: ""

dashboard:
  # Exposes the dashboard on port 443 as the Service `cinnabar-dashboard`, such as at https://secrets.example.com. Without a URL, it is
  # reachable only through `kubectl port-forward`.
  url: ""
  # A kubernetes.io/tls Secret with the certificate for that URL.
  tlsSecret: ""
  serviceType: ClusterIP
  serviceAnnotations: {}

networkPolicy:
  enabled: true
  # Networks outside Kubernetes that may reach ports 7400 and 7500.
  externalCidrs: []

# For the Prometheus Operator. Also give its namespace the label `cinnabar-monitoring=true`.
podMonitor:
  enabled: false
  # The labels by which Prometheus selects PodMonitors.
  labels: {}
  interval: 15s
