# Stands for a third-party chart: it knows nothing of Cinnabar, and takes its variables from the Secret `shop`.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop}
    spec:
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: shop
          image: registry.example/shop:1
          command: [sh, -c, 'trap exit TERM; echo "the password has ${#DB} characters"; while true; do sleep 5; done']
          envFrom:
            - secretRef: {name: shop}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
