# Set your image here, then run: kubectl apply -k deploy/kubernetes
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - control.yaml
  - edge.yaml
  - network-policy.yaml
images:
  - name: cinnabar
    newName: registry.example/cinnabar
    # Use a unique tag for each build. Each machine pulls a tag only once, so that its edge can start during a registry outage.
    newTag: 0.5.0
