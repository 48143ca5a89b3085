# Syncs Cinnabar secrets to Kubernetes Secrets with the External Secrets Operator, whose webhook provider queries an edge over TLS.
# This sample has not been run with the operator. Only its request has been tested.
apiVersion: external-secrets.io/v1
kind: SecretStore
metadata:
  name: cinnabar
spec:
  provider:
    webhook:
      url: "https://cinnabar-edge.cinnabar.svc:7500/v1/secrets/{{ .remoteRef.key }}"
      headers:
        Authorization: "Bearer {{ .consumer.token }}"
      # The response body is the raw value.
      result: {}
      timeout: 10s
      caProvider:
        type: ConfigMap
        name: cinnabar-ca
        key: ca.pem
      secrets:
        - name: consumer
          secretRef:
            name: shop-cinnabar
            key: token
---
apiVersion: external-secrets.io/v1
kind: ExternalSecret
metadata:
  name: shop
spec:
  refreshInterval: 1m
  secretStoreRef:
    name: cinnabar
    kind: SecretStore
  target:
    name: shop
  data:
    - secretKey: password
      remoteRef:
        key: DB
