# A pod that reads its secret from the edge on its machine. Pods choose their own user ids, so the token of its service account has
# to prove which consumer this is. Replace @AUDIENCE@ with the text after `lookup` in `cinnabar issuer audiences`.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: shop
---
apiVersion: v1
kind: Pod
metadata:
  name: shop
spec:
  serviceAccountName: shop
  automountServiceAccountToken: false
  restartPolicy: OnFailure
  securityContext:
    runAsNonRoot: true
    runAsUser: 1000
    # This group may open the socket.
    supplementalGroups: [7400]
  containers:
    - name: shop
      image: docker.io/curlimages/curl:8.11.1
      command:
        - sh
        - -c
        - |
          password=$(printf 'Authorization: Bearer %s' "$(cat /token/token)" |
            curl -sS --fail-with-body -H @- --unix-socket /run/cinnabar/edge.sock http://edge/v1/secrets/DB) ||
            { echo "$password" >&2; exit 1; }
          echo "the password has ${#password} characters"
      volumeMounts:
        - name: cinnabar
          mountPath: /run/cinnabar
          readOnly: true
        - name: token
          mountPath: /token
          readOnly: true
  volumes:
    # Mount the folder and not the socket in it, because the edge creates a new socket at each start.
    - name: cinnabar
      hostPath:
        path: /run/cinnabar
        type: Directory
    - name: token
      projected:
        sources:
          - serviceAccountToken:
              path: token
              audience: "@AUDIENCE@"
              # A deleted pod's token works until it expires, so this is the shortest time that Kubernetes allows.
              expirationSeconds: 600
