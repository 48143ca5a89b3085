{{/*
`helm upgrade --reuse-values` hides the defaults of values that the installed chart did not have. So the templates treat a missing value as
its default.
*/}}

{{/* Takes a dict with the root context as `root`, and optionally an `image` in place of the chart's. */}}
{{- define "cinnabar.image" -}}
{{- $image := .image | default .root.Values.image -}}
{{- $repository := required "set image.repository to your Cinnabar image" $image.repository -}}
{{- if kindIs "float64" $image.tag }}{{ fail "put image.tag in quotes" }}{{ end -}}
image: "{{ $repository }}:{{ $image.tag | default .root.Chart.AppVersion }}{{ with $image.digest }}@{{ . }}{{ end }}"
imagePullPolicy: {{ $image.pullPolicy | default "IfNotPresent" }}
{{- end }}

{{/* Empty if this release has only edges. */}}
{{- define "cinnabar.hasControl" -}}
{{- if not (.Values.external).endpoints }}true{{ end -}}
{{- end }}

{{- define "cinnabar.voters" -}}
{{- .Values.control.replicas | default 3 | int -}}
{{- end }}

{{/* The addresses of the control nodes, as a list in JSON or TOML. */}}
{{- define "cinnabar.endpoints" -}}
{{- $own := list -}}
{{- range until (include "cinnabar.voters" . | int) -}}
{{- $own = append $own (printf "cinnabar-control-%d.cinnabar-control.%s.svc:7400" . $.Release.Namespace) -}}
{{- end -}}
{{- (.Values.external).endpoints | default $own | toPrettyJson -}}
{{- end }}

{{/* Takes a component's values, and prints its [[keeper]] sections. */}}
{{- define "cinnabar.keepers" -}}
{{- range .keepers | default (list (dict "name" "secret" "kind" "file" "path" "/keeper/key")) }}
[[keeper]]
{{- range $key, $value := . }}
{{- if kindIs "map" $value }}
{{- range $name, $text := $value }}
{{ $key }}.{{ toJson $name }} = {{ toString $text | toJson }}
{{- end }}
{{- else }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes a component's values. Empty unless one of its keepers uses the key in the component's Secret. */}}
{{- define "cinnabar.usesKeeperSecret" -}}
{{- if contains "\"/keeper/key\"" (include "cinnabar.keepers" .) }}true{{ end -}}
{{- end }}

{{/* The next six take a dict with the root context as `root`, and a component's `name` and `values`. */}}

{{- define "cinnabar.serviceAccount" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cinnabar-{{ .name }}
  namespace: {{ .root.Release.Namespace | quote }}
  {{- with .values.serviceAccountAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}

{{/* The name of the component's own PriorityClass. Kubernetes reserves names that start with `system-`. */}}
{{- define "cinnabar.priorityClassName" -}}
{{- if not .root.Values.namespaced }}{{ regexReplaceAll "^system-" (print .root.Release.Namespace "-" .name) "cinnabar-system-" }}{{ end -}}
{{- end }}

{{/* Also takes the class's `value` and `description`. Empty if the component does not use its own class. */}}
{{- define "cinnabar.priorityClass" -}}
{{- if not (or .root.Values.namespaced .values.priorityClassName) }}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ include "cinnabar.priorityClassName" . }}
value: {{ .value }}
description: {{ .description }}
{{- end }}
{{- end }}

{{/* Also takes the `checksum` of its configuration, whose change replaces the pods. */}}
{{- define "cinnabar.podMetadata" -}}
labels: {{- merge (dict "app" (print "cinnabar-" .name)) (.values.podLabels | default dict) | toYaml | nindent 2 }}
annotations: {{- merge (dict "checksum/config" .checksum) (.values.podAnnotations | default dict) | toYaml | nindent 2 }}
{{- end }}

{{/* Also takes the `defaults` for empty values, and the `ids` of the pod's security context. */}}
{{- define "cinnabar.podSettings" -}}
{{- $spec := dict "serviceAccountName" (print "cinnabar-" .name) "automountServiceAccountToken" false -}}
{{- range list "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints" "priorityClassName" "hostAliases" "dnsConfig" -}}
{{- $value := get $.values . | default (get $.defaults .) -}}
{{- if $value }}{{ $_ := set $spec . $value }}{{ end -}}
{{- end -}}
{{- $_ := set $spec "nodeSelector" (merge (dict "kubernetes.io/os" "linux") ($spec.nodeSelector | default dict)) -}}

{{- range .root.Values.image.pullSecrets -}}
{{- $secret := kindIs "string" . | ternary (dict "name" .) . -}}
{{- $_ := set $spec "imagePullSecrets" (append ($spec.imagePullSecrets | default list) $secret) -}}
{{- end -}}

{{- $context := merge (dict "seccompProfile" (dict "type" "RuntimeDefault")) .ids -}}
{{- if and .root.Values.openshift $context.runAsNonRoot }}{{ $context = omit $context "runAsUser" "runAsGroup" "fsGroup" }}{{ end -}}
{{- set $spec "securityContext" (mergeOverwrite $context (.values.podSecurityContext | default dict)) | toYaml -}}
{{- end }}

{{/* Also takes the container's own `env` and `mounts`, and optionally an `image`, and a security `context` that overrides all else. */}}
{{- define "cinnabar.containerSettings" -}}
{{- $context := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) -}}
{{- $context = mergeOverwrite $context (deepCopy (.values.securityContext | default dict)) -}}
{{- range $key, $value := .context }}{{ $_ := set $context $key $value }}{{ end -}}

{{- $mounts := list -}}
{{- range $name, $path := .mounts }}{{ $mounts = append $mounts (dict "name" $name "mountPath" $path) }}{{ end -}}
{{- $settings := dict "securityContext" $context "resources" .values.resources "envFrom" .values.extraEnvFrom -}}
{{- $_ := set $settings "env" (concat (.env | default list) (.values.extraEnv | default list)) -}}
{{- $_ := set $settings "volumeMounts" (concat $mounts (.values.extraVolumeMounts | default list)) -}}

{{- include "cinnabar.image" . }}
{{- range $key, $value := $settings }}{{ if $value }}{{ dict $key $value | toYaml | nindent 0 }}{{ end }}{{ end }}
{{- end }}

{{/* Continues a list in a pod's spec. */}}
{{- define "cinnabar.more" -}}
{{- with . }}{{ toYaml . | nindent 8 }}{{ end -}}
{{- end }}

{{- define "cinnabar.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .storageClass }}
storageClassName: {{ . | quote }}
{{- end }}
resources:
  requests:
    storage: {{ .storage }}
{{- end }}

{{- define "cinnabar.apiVolume" -}}
- name: api
  projected:
    sources:
      - serviceAccountToken:
          path: token
      - configMap:
          name: kube-root-ca.crt
      - downwardAPI:
          items:
            - path: namespace
              fieldRef:
                fieldPath: metadata.namespace
{{- end }}

{{/* Takes the root context, a namespace and a service account of the release. The Role's rules must follow. */}}
{{- define "cinnabar.role" -}}
{{- $home := (first .).Release.Namespace -}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ index . 2 }}
  namespace: {{ index . 1 | quote }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ index . 2 }}}
subjects:
  - {kind: ServiceAccount, name: {{ index . 2 }}, namespace: {{ $home | quote }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ index . 2 }}
  namespace: {{ index . 1 | quote }}
{{- end }}

{{/* Takes the root context and a service account of the release. The ClusterRole's rules must follow. */}}
{{- define "cinnabar.clusterRole" -}}
{{- $home := (first .).Release.Namespace -}}
{{- $name := printf "%s:%s" (last .) $home -}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ quote $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ last . }}, namespace: {{ $home | quote }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
{{- end }}
