apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: quorumcache
resources: [nodes.yaml]
images:
  # Build the image, push it to your registry, and put its full name into newName.
  - {name: quorumcache, newName: quorumcache, newTag: 0.13.0}
