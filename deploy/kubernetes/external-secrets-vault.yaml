# Syncs a secret with the Vault provider of the External Secrets Operator, which needs no stored token. It needs the chart's `edge.vault`,
# and the rule `kubernetes/shop` of docs/guides/kubernetes.md. Replace @AUDIENCE@.
#
# This sample has not been run with the operator. Only its login and its read have been tested, with curl.
apiVersion: external-secrets.io/v1
kind: SecretStore
metadata:
  name: cinnabar
spec:
  provider:
    vault:
      server: https://cinnabar-edge.cinnabar.svc:8200
      # The store.
      path: shop
      version: v2
      caProvider:
        type: ConfigMap
        name: cinnabar-ca
        key: ca.pem
      auth:
        kubernetes:
          mountPath: kubernetes
          # The rule.
          role: shop
          serviceAccountRef:
            name: shop
            audiences: ["@AUDIENCE@"]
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
    - secretKey: DB
      remoteRef:
        key: DB
        property: value
