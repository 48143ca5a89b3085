{{- define "cinnabar.edge.toml" -}}
[node]
name = "@NODE@"
data_dir = "/var/lib/cinnabar/edge"
[control]
endpoints = {{ include "cinnabar.endpoints" . }}
{{- if not (include "cinnabar.hasControl" .) }}
# The addresses that the control nodes advertise may work only in their own network.
discover = false
{{- end }}
[listen]
grpc = "[::]:7500"
{{- if .Values.edge.vault }}
vault = "[::]:8200"
{{- end }}
# Used by the probes. This port is unauthenticated, so network-policy.yaml blocks other namespaces.
health = "[::]:7501"
[listen.unix]
path = "/run/cinnabar/edge.sock"
[join]
# The pod's token is patched in once its audience is known. Until there is a pin, the edge uses a join token.
pod_token_file = "/identity/token"
pin_file = "/pin/pin"
token_file = "/join/token"
# A rebuilt machine replaces its previous edge.
replace = true
[certificates]
{{- $service := printf "cinnabar-edge.%s" .Release.Namespace }}
{{- $names := list (print $service ".svc") $service (printf "%s.svc.%s" $service (.Values.clusterDomain | default "cluster.local")) }}
names = {{ concat $names .Values.edge.names | uniq | toJson }}
{{- include "cinnabar.keepers" .Values.edge }}
{{- with .Values.edge.extraConfig }}
{{ . }}
{{- end }}
{{- end -}}

{{- define "cinnabar.edge.defaults" -}}
priorityClassName: {{ include "cinnabar.priorityClassName" (dict "root" . "name" "edge") | quote }}
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        - matchExpressions:
            - {key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate]}
            - {key: type, operator: NotIn, values: [virtual-kubelet]}
{{- end -}}

{{- if and .Values.edge.environments (not (include "cinnabar.hasControl" .)) -}}
{{- fail "edge.environments needs control nodes: add --environment to the issuer rule that admits these edges instead" -}}
{{- end -}}
{{- if and .Values.edge.nodeLabels .Values.namespaced }}{{ fail "edge.nodeLabels needs a ClusterRole, which namespaced=true omits" }}{{ end -}}
{{- if and .Values.edge.nodeLabels (not (include "cinnabar.hasControl" .)) -}}
{{- fail "edge.nodeLabels needs control nodes: set node_labels in their [[key_source]] for this Kubernetes cluster instead" -}}
{{- end -}}

{{- $values := .Values.edge -}}
{{- $component := dict "root" . "name" "edge" "values" $values -}}
{{- $defaults := include "cinnabar.edge.defaults" . | fromYaml -}}
{{- $checksum := include "cinnabar.edge.toml" . | sha256sum -}}

{{- /* The group `fsGroup` can read the Secrets. It does not affect host directories, whose owner root must set. */ -}}
{{- $ids := dict "fsGroup" 7400 -}}
{{- $user := dict "runAsNonRoot" true "runAsUser" 7400 "runAsGroup" 7400 -}}
{{- $user = mergeOverwrite $user (pick ($values.podSecurityContext | default dict) "runAsUser" "runAsGroup") -}}
{{- $user = mergeOverwrite $user (pick ($values.securityContext | default dict) "runAsUser" "runAsGroup") -}}
{{- $root := dict "runAsNonRoot" false "runAsUser" 0 "capabilities" (dict "drop" (list "ALL") "add" (list "CHOWN" "DAC_OVERRIDE" "FOWNER")) -}}
{{- if $values.ephemeral -}}
{{- $ids = merge $ids $user -}}
{{- $user = dict -}}
{{- $root = dict -}}
{{- end -}}

{{- $node := list (dict "name" "NODE" "valueFrom" (dict "fieldRef" (dict "fieldPath" "spec.nodeName"))) -}}
{{- $mounts := dict "data" "/var/lib/cinnabar" "run" "/run/cinnabar" "config" "/config" "pin" "/pin" "join" "/join" -}}
{{- if include "cinnabar.usesKeeperSecret" $values }}{{ $_ := set $mounts "keeper" "/keeper" }}{{ end -}}

# Runs an edge on every machine. Local pods connect to /run/cinnabar/edge.sock on the host. Anyone who can start pods under this service
# account can join as an edge and obtain the edges' keys.
{{ include "cinnabar.serviceAccount" $component }}
{{- /* This is the highest value that Kubernetes allows. On GKE, the built-in classes above it need a ResourceQuota. */}}
{{- $priority := dict "value" 1000000000 "description" "An edge gets room before the pods that read from it, and is evicted after them." }}
{{- include "cinnabar.priorityClass" (merge $priority $component) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: cinnabar-edge
  namespace: {{ .Release.Namespace | quote }}
data:
  checksum: {{ quote $checksum }}
  edge.toml: |
    {{- include "cinnabar.edge.toml" . | nindent 4 }}
---
# For clients that cannot mount the socket.
apiVersion: v1
kind: Service
metadata:
  name: cinnabar-edge
  namespace: {{ .Release.Namespace | quote }}
spec:
  # A reader that reconnects returns to its edge, which matters during a rollout.
  sessionAffinity: ClientIP
  ipFamilyPolicy: PreferDualStack
  {{- if semverCompare ">=1.34-0" .Capabilities.KubeVersion.Version }}
  trafficDistribution: PreferSameNode
  {{- end }}
  selector:
    app: cinnabar-edge
  ports:
    - name: https
      port: 7500
    {{- if .Values.edge.vault }}
    - name: vault
      port: 8200
    {{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cinnabar-edge
  namespace: {{ .Release.Namespace | quote }}
spec:
  selector:
    matchLabels:
      app: cinnabar-edge
  updateStrategy:
    rollingUpdate:
      maxUnavailable: {{ $values.maxUnavailable | default 1 }}
  template:
    metadata:
      {{- include "cinnabar.podMetadata" (merge (dict "checksum" $checksum) $component) | nindent 6 }}
    spec:
      {{- include "cinnabar.podSettings" (merge (dict "defaults" $defaults "ids" $ids) $component) | nindent 6 }}
      terminationGracePeriodSeconds: 30
      initContainers:
        {{- include "cinnabar.more" $values.extraInitContainers }}
        # Writes the configuration, and waits until the edge knows its cluster.
        - name: prepare
          {{- include "cinnabar.containerSettings" (merge (dict "env" $node "mounts" $mounts "context" $root) $component) | nindent 10 }}
          command:
            - sh
            - -c
            - |
              trap exit TERM
              name=$(printf %s "$NODE" | tr -c a-z0-9 -)
              # Node names are limited to 63 bytes. The hash keeps truncated names unique.
              [ ${#name} -le 63 ] || name=$(printf %.54s "$name")-$(printf %s "$NODE" | sha256sum | cut -c 1-8)
              echo "this edge is $name"
              cd /var/lib/cinnabar
              # A pod that an upgrade has not reached keeps its configuration, because the new one may be wrong.
              if grep -q {{ $checksum }} /config/checksum || [ ! -s edge.toml ]; then sed "s/@NODE@/$name/" /config/edge.toml >edge.toml; fi
              [ -e edge/identity/node.pem ] || echo "waiting for the ConfigMap cinnabar-edge-pin"
              until [ -e edge/identity/node.pem ] || [ -s /pin/pin ] || [ -s /join/token ]; do sleep 2; done
              # The data of an earlier installation cannot be decrypted. A node's certificate contains its cluster's id.
              if [ -s /pin/pin ] && [ -s edge/identity/node.pem ] &&
                ! sed -n '/END/q; /^[A-Za-z0-9+\/=]*$/p' edge/identity/node.pem | base64 -d | grep -aq "$(cut -d . -f 1 /pin/pin)"; then
                echo "moving the data of another cluster to former-edge"
                rm -rf former-edge && mv edge former-edge
              fi
              # Nor can its keys, if it never joined.
              [ ! -s /pin/pin ] || [ -e edge/identity/node.pem ] || rm -rf edge/identity
              # Do not leave a join token on disk: an attacker could join with it.
              rm -f join.token
              {{- if not $values.ephemeral }}
              chown -R {{ int $user.runAsUser }}:{{ int $user.runAsGroup }} /var/lib/cinnabar /run/cinnabar
              chmod 0750 /run/cinnabar
              {{- end }}
      containers:
        - name: edge
          {{- include "cinnabar.containerSettings" (merge (dict "mounts" $mounts "context" $user) $component) | nindent 10 }}
          args: [server, edge, --config, /var/lib/cinnabar/edge.toml]
          {{- if $values.ephemeral }}
          # The pod's data goes with it, so free the machine's name for the next pod.
          lifecycle:
            preStop:
              exec:
                command: [cinnabar, node, leave, --timeout, 10s, --config, /var/lib/cinnabar/edge.toml]
          {{- end }}
          ports:
            - name: https
              containerPort: 7500
            - name: health
              containerPort: 7501
          livenessProbe:
            httpGet:
              path: /livez
              port: health
            timeoutSeconds: 10
            failureThreshold: 30
          readinessProbe:
            httpGet:
              path: /readyz
              port: health
            timeoutSeconds: 10
        {{- include "cinnabar.more" $values.extraContainers }}
      volumes:
        {{- if $values.ephemeral }}
        - {name: data, emptyDir: {}}
        - {name: run, emptyDir: {}}
        {{- else }}
        - name: data
          hostPath:
            path: {{ .Values.edge.dataPath }}
            type: DirectoryOrCreate
        - name: run
          hostPath:
            path: {{ .Values.edge.socketPath }}
            type: DirectoryOrCreate
        {{- end }}
        - name: config
          configMap:
            name: cinnabar-edge
        - name: pin
          configMap:
            name: cinnabar-edge-pin
            optional: true
        - name: join
          secret:
            secretName: cinnabar-edge-join
            optional: true
            defaultMode: 0440
        {{- if $mounts.keeper }}
        - name: keeper
          secret:
            secretName: cinnabar-edge-keeper
            defaultMode: 0440
        {{- end }}
        {{- include "cinnabar.more" $values.extraVolumes }}
