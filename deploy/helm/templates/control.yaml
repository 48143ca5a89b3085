{{- define "cinnabar.control.toml" -}}
[node]
name = "@POD@"
data_dir = "/var/lib/cinnabar/control"
[listen]
grpc = "[::]:7400"
advertise = "@POD@.cinnabar-control.{{ .Release.Namespace }}.svc:7400"
# Used by the probes. This port is unauthenticated, so network-policy.yaml blocks other namespaces.
health = "[::]:7401"
[join]
token_file = "/var/lib/cinnabar/join.token"
endpoints = {{ include "cinnabar.endpoints" . }}
# [backups] under its former name. A pod of 0.4.0 that restarts during the upgrade reads this file too.
[snapshots]
folder = "/var/backups/cinnabar"
every = {{ .Values.backups.every | quote }}
keep = {{ .Values.backups.keep | int }}
{{- with .Values.control.names }}
[certificates]
names = {{ toJson . }}
{{- end }}
{{- if .Values.dashboard.url }}
[dashboard]
listen = "[::]:7443"
url = {{ .Values.dashboard.url | quote }}
cert = "/dashboard/tls.crt"
key = "/dashboard/tls.key"
{{- else if .Values.setup.enabled }}
[dashboard]
listen = "127.0.0.1:7443"
{{- end }}
{{- include "cinnabar.keepers" .Values.control }}
{{- with .Values.control.extraConfig }}
{{ . }}
{{- end }}
{{- end -}}

{{- define "cinnabar.control.defaults" -}}
priorityClassName: {{ include "cinnabar.priorityClassName" (dict "root" . "name" "control") | quote }}
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector: {matchLabels: {app: cinnabar-control}}
{{- end -}}

{{- if include "cinnabar.hasControl" . -}}
{{- $values := deepCopy .Values.control -}}
{{- $component := dict "root" . "name" "control" "values" $values -}}
{{- $defaults := include "cinnabar.control.defaults" . | fromYaml -}}
{{- $ids := dict "runAsNonRoot" true "runAsUser" 7400 "runAsGroup" 7400 "fsGroup" 7400 "fsGroupChangePolicy" "OnRootMismatch" -}}
{{- $audiences := printf "[audiences]\nname = %q" (.Values.clusterName | default "") -}}

{{- $nodeLabels := "" -}}
{{- with .Values.edge.nodeLabels }}{{ $nodeLabels = print "node_labels = " (toJson .) }}{{ end -}}
{{- $checksum := print (include "cinnabar.control.toml" .) $audiences $nodeLabels | sha256sum -}}

{{- if $values.antiAffinity -}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (dict "app" "cinnabar-control")) -}}
{{- $field := "requiredDuringSchedulingIgnoredDuringExecution" -}}
{{- $terms := append (dig "affinity" "podAntiAffinity" $field list $values) $term -}}
{{- $_ := mergeOverwrite $values (dict "affinity" (dict "podAntiAffinity" (dict $field $terms))) -}}
{{- end -}}

{{- /* The operator token stays in memory, so that a stolen volume does not expose it. */ -}}
{{- $env := list (dict "name" "CINNABAR_CONFIG" "value" "/operator/contexts.toml") -}}
{{- with $values.httpsProxy -}}
{{- $env = append $env (dict "name" "HTTPS_PROXY" "value" .) -}}
{{- $env = append $env (dict "name" "NO_PROXY" "value" (append $values.noProxy ".svc" | join ",")) -}}
{{- end -}}

{{- $mounts := dict "data" "/var/lib/cinnabar" "archives" "/var/backups/cinnabar" "operator" "/operator" "config" "/config" "api" "/api" -}}
{{- if include "cinnabar.usesKeeperSecret" $values }}{{ $_ := set $mounts "keeper" "/keeper" }}{{ end -}}
{{- if .Values.setup.enabled }}{{ $_ := set $mounts "join" "/join" }}{{ end -}}
{{- if .Values.dashboard.url }}{{ $_ := set $mounts "dashboard" "/dashboard" }}{{ end -}}
{{- $container := include "cinnabar.containerSettings" (merge (dict "env" $env "mounts" $mounts) $component) -}}

{{ include "cinnabar.serviceAccount" $component }}
{{- if not .Values.namespaced }}
{{ include "cinnabar.clusterRole" (list . "cinnabar-control") }}
# The leader copies labels from each edge's Node, and removes an edge once Kubernetes confirms that its Node was deleted.
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get, list]}
{{- end }}
{{- $priority := dict "value" 1000000 "description" "Control nodes get room before ordinary pods, and are evicted after them." }}
{{- include "cinnabar.priorityClass" (merge $priority $component) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: cinnabar-control
  namespace: {{ .Release.Namespace | quote }}
data:
  checksum: {{ quote $checksum }}
  control.toml: |
    {{- include "cinnabar.control.toml" . | nindent 4 }}
  # These two are separate because pods of an earlier release, which reject them, can restart during an upgrade.
  audiences.toml: |
    {{- $audiences | nindent 4 }}
  key-source.toml: |
    [[key_source]]
    issuer = "kubernetes"
    url = "https://kubernetes.default.svc/openid/v1/jwks"
    token_file = "/api/token"
    ca_file = "/api/ca.crt"
    {{- with $nodeLabels }}{{ nindent 4 . }}{{ end }}
  {{- if .Values.setup.enabled }}
  {{- (.Files.Glob "scripts/{api,enrol}.sh").AsConfig | nindent 2 }}
  {{- if .Values.setup.recoveryKeyInSecret }}
  recovery-key-in-secret: ""
  {{- end }}
  {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: cinnabar-control
  namespace: {{ .Release.Namespace | quote }}
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  # Nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    app: cinnabar-control
  ports:
    - name: grpc
      port: 7400
      # A service mesh would otherwise take the name for plain HTTP/2.
      appProtocol: tls
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cinnabar-control
  namespace: {{ .Release.Namespace | quote }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: cinnabar-control
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cinnabar-control
  namespace: {{ .Release.Namespace | quote }}
  labels:
    app: cinnabar-control
spec:
  serviceName: cinnabar-control
  replicas: {{ include "cinnabar.voters" . }}
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: cinnabar-control
  template:
    metadata:
      {{- include "cinnabar.podMetadata" (merge (dict "checksum" $checksum) $component) | nindent 6 }}
    spec:
      {{- include "cinnabar.podSettings" (merge (dict "defaults" $defaults "ids" $ids) $component) | nindent 6 }}
      terminationGracePeriodSeconds: 30
      initContainers:
        {{- include "cinnabar.more" $values.extraInitContainers }}
        # Writes the configuration, then waits until this node has bootstrapped a cluster or has a join token.
        - name: wait
          {{- $container | nindent 10 }}
          command:
            - sh
            - -c
            - |
              trap exit TERM
              # A pod that an upgrade has not reached keeps its configuration, because the new one may be wrong.
              if grep -q {{ $checksum }} /config/checksum || [ ! -s /var/lib/cinnabar/control.toml ]; then
                sed "s/@POD@/$HOSTNAME/" /config/control.toml /config/key-source.toml /config/audiences.toml >/var/lib/cinnabar/control.toml
              fi
              # With fsGroup, the kubelet makes a restored or moved volume group-accessible. The node rejects such key files.
              find /var/lib/cinnabar/ -mindepth 1 -name lost+found -prune -o ! -type l -perm /077 -exec chmod go= {} +
              # The key `hold` in the ConfigMap keeps a node stopped, so that its volumes can be read.
              {{- if .Values.setup.enabled }}
              until [ ! -e /config/hold ] && bash /config/enrol.sh {{ include "cinnabar.voters" . }}; do sleep 5; done
              {{- else }}
              until [ -e /var/lib/cinnabar/start ] && [ ! -e /config/hold ]; do sleep 2; done
              {{- end }}
      containers:
        - name: control
          {{- $container | nindent 10 }}
          args: [server, control, --config, /var/lib/cinnabar/control.toml]
          ports:
            - name: grpc
              containerPort: 7400
            - name: health
              containerPort: 7401
          livenessProbe:
            httpGet:
              path: /livez
              port: health
            timeoutSeconds: 10
            # A node reads its whole log at startup, which can be slow.
            failureThreshold: 30
          readinessProbe:
            httpGet:
              path: /readyz
              port: health
            timeoutSeconds: 10
        {{- include "cinnabar.more" $values.extraContainers }}
      volumes:
        - name: operator
          emptyDir:
            medium: Memory
            sizeLimit: 1Mi
        {{- if $mounts.keeper }}
        - name: keeper
          secret:
            secretName: cinnabar-control-keeper
            defaultMode: 0440
        {{- end }}
        - name: config
          configMap:
            name: cinnabar-control
        {{- include "cinnabar.apiVolume" . | nindent 8 }}
        {{- if .Values.setup.enabled }}
        - name: join
          secret:
            secretName: cinnabar-control-join
            optional: true
            defaultMode: 0440
        {{- end }}
        {{- if .Values.dashboard.url }}
        - name: dashboard
          secret:
            secretName: {{ required "dashboard.url needs dashboard.tlsSecret" .Values.dashboard.tlsSecret | quote }}
            defaultMode: 0440
        {{- end }}
        {{- include "cinnabar.more" $values.extraVolumes }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        {{- include "cinnabar.claim" .Values.control | nindent 8 }}
    # Each voter writes backups here. Set a storageClassName in a different failure domain from `data`.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: archives
      spec:
        {{- include "cinnabar.claim" .Values.backups | nindent 8 }}
{{- end }}
