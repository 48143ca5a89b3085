{{- if .Values.setup.enabled -}}
{{- $readers := without (uniq .Values.readerNamespaces) .Release.Namespace -}}
{{- $files := (.Files.Glob "scripts/{api.sh,setup.sh,edge-identity.json}").AsConfig -}}
{{- $values := .Values.setup -}}
{{- $component := dict "root" . "name" "setup" "values" $values -}}
{{- $ids := dict "runAsNonRoot" true "runAsUser" 7400 "runAsGroup" 7400 -}}
{{- $mounts := dict "config" "/config" "api" "/api" "memory" "/tmp" -}}

{{- $settings := dict "CONTROL_ADDRESSES" (include "cinnabar.endpoints" . | fromJsonArray | join " ") -}}
{{- $_ := set $settings "READER_SELECTOR" .Values.readerNamespaceSelector -}}
{{- $_ := set $settings "EDGE_ENVIRONMENTS" (join " " (.Values.edge.environments | default list)) -}}
{{- if not (include "cinnabar.hasControl" .) -}}
{{- $_ := set $settings "EXTERNAL_CA" (required "external.endpoints needs external.ca" .Values.external.ca) -}}
{{- $_ := set $settings "EXTERNAL_PIN" (required "external.endpoints needs external.pin" .Values.external.pin) -}}
{{- end -}}
{{- $env := list -}}
{{- range $name, $value := $settings }}{{ if $value }}{{ $env = append $env (dict "name" $name "value" $value) }}{{ end }}{{ end -}}

{{ include "cinnabar.serviceAccount" $component }}
{{- if include "cinnabar.hasControl" . }}
{{ include "cinnabar.role" (list . .Release.Namespace "cinnabar-control") }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [cinnabar-bootstrap], verbs: [get, patch]}
{{- end }}
{{- if .Values.readerNamespaceSelector }}
{{- if .Values.namespaced }}{{ fail "readerNamespaceSelector needs a ClusterRole: use readerNamespaces" }}{{ end }}
{{ include "cinnabar.clusterRole" (list . "cinnabar-setup") }}
rules:
  - {apiGroups: [""], resources: [namespaces], verbs: [list]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cinnabar-ca], verbs: [create, patch]}
{{- end }}
{{ include "cinnabar.role" (list . .Release.Namespace "cinnabar-setup") }}
rules:
  # Kubernetes cannot limit `create` by name.
  - {apiGroups: [""], resources: [secrets, configmaps], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [cinnabar-bootstrap, cinnabar-control-keeper, cinnabar-setup], verbs: [get]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [cinnabar-control-join], verbs: [delete]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cinnabar-ca, cinnabar-edge-pin], verbs: [get, patch]}
  - {apiGroups: [apps], resources: [daemonsets], resourceNames: [cinnabar-edge], verbs: [patch]}
{{- range $readers }}
{{ include "cinnabar.role" (list $ . "cinnabar-setup") }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [cinnabar-ca], verbs: [patch]}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: cinnabar-ca
  namespace: {{ . | quote }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: cinnabar-setup
  namespace: {{ .Release.Namespace | quote }}
data:
  {{- $files | nindent 2 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cinnabar-setup
  namespace: {{ .Release.Namespace | quote }}
spec:
  strategy:
    type: Recreate
  progressDeadlineSeconds: 1800
  selector:
    matchLabels:
      app: cinnabar-setup
  template:
    metadata:
      {{- include "cinnabar.podMetadata" (merge (dict "checksum" (sha256sum $files)) $component) | nindent 6 }}
    spec:
      {{- $defaults := pick .Values.control "nodeSelector" "tolerations" }}
      {{- include "cinnabar.podSettings" (merge (dict "defaults" $defaults "ids" $ids) $component) | nindent 6 }}
      {{- with $values.extraInitContainers }}
      initContainers: {{- include "cinnabar.more" . }}
      {{- end }}
      containers:
        - name: setup
          {{- include "cinnabar.containerSettings" (merge (dict "env" $env "mounts" $mounts) $component) | nindent 10 }}
          command: {{ concat (list "bash" "/config/setup.sh") $readers | toJson }}
          workingDir: /tmp
          readinessProbe:
            exec:
              command: [test, -e, /tmp/ready]
            timeoutSeconds: 10
        {{- include "cinnabar.more" $values.extraContainers }}
      volumes:
        - name: config
          configMap:
            name: cinnabar-setup
        - name: memory
          emptyDir:
            medium: Memory
            sizeLimit: 4Mi
        {{- include "cinnabar.apiVolume" . | nindent 8 }}
        {{- include "cinnabar.more" $values.extraVolumes }}
{{- end }}
