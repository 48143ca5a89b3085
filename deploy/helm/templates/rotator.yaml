{{- define "cinnabar.rotator.toml" -}}
control = {{ include "cinnabar.endpoints" . }}
ca_file = "/ca/ca.pem"
token_file = "/token/token"
{{ required "rotator.enabled needs rotator.config" .Values.rotator.config }}
{{- end -}}

{{- if (.Values.rotator).enabled -}}
{{- $values := .Values.rotator -}}
{{- $component := dict "root" . "name" "rotator" "values" $values -}}
{{- $ids := dict "runAsNonRoot" true "runAsUser" 7400 "runAsGroup" 7400 "fsGroup" 7400 -}}
{{- $mounts := dict "config" "/config" "ca" "/ca" "token" "/token" "memory" "/tmp" -}}
{{- $checksum := include "cinnabar.rotator.toml" . | sha256sum -}}

{{- $_ := required "set rotator.image.repository to an image of the Containerfile's target `rotator`" ($values.image).repository -}}
{{- $image := merge (dict) $values.image (pick .Values.image "tag" "pullPolicy") -}}

{{ include "cinnabar.serviceAccount" $component }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: cinnabar-rotator
  namespace: {{ .Release.Namespace | quote }}
data:
  rotator.toml: |
    {{- include "cinnabar.rotator.toml" . | nindent 4 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: cinnabar-rotator
  namespace: {{ .Release.Namespace | quote }}
spec:
  replicas: {{ $values.replicas | default 1 | int }}
  # A rotator with a wrong configuration exits at once, and must not replace one that works.
  minReadySeconds: 5
  selector:
    matchLabels:
      app: cinnabar-rotator
  template:
    metadata:
      {{- include "cinnabar.podMetadata" (merge (dict "checksum" $checksum) $component) | nindent 6 }}
    spec:
      {{- $defaults := pick .Values.control "nodeSelector" "tolerations" }}
      {{- include "cinnabar.podSettings" (merge (dict "defaults" $defaults "ids" $ids) $component) | nindent 6 }}
      # The pod's pause process then reaps the children of a recipe that was killed.
      shareProcessNamespace: true
      # After SIGTERM, the rotator finishes its current rotations.
      terminationGracePeriodSeconds: 600
      {{- with $values.extraInitContainers }}
      initContainers: {{- include "cinnabar.more" . }}
      {{- end }}
      containers:
        - name: rotator
          {{- include "cinnabar.containerSettings" (merge (dict "image" $image "mounts" $mounts) $component) | nindent 10 }}
          command:
            - sh
            - -c
            - sha256sum /ca/ca.pem /token/token >/tmp/loaded && STATE_DIRECTORY=/tmp exec cinnabar rotator run --config /config/rotator.toml
          # The rotator reads the CA and its token only at startup, so this restarts it when one changes.
          livenessProbe:
            exec:
              command: [sha256sum, --check, --quiet, /tmp/loaded]
            timeoutSeconds: 10
        {{- include "cinnabar.more" $values.extraContainers }}
      volumes:
        - name: config
          configMap:
            name: cinnabar-rotator
        - name: ca
          configMap:
            name: cinnabar-ca
        # The file belongs to root, so the rotator reads it through the group `fsGroup`. It rejects any wider mode.
        - name: token
          secret:
            secretName: cinnabar-rotator
            defaultMode: 0440
        - name: memory
          emptyDir:
            medium: Memory
            sizeLimit: 4Mi
        {{- include "cinnabar.more" $values.extraVolumes }}
{{- end }}
