# A cluster of three storage nodes behind two proxies. docs/guide/install.md has the commands.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: ringway
resources:
  - namespace.yaml
  - nodes.yaml
  - proxies.yaml
  - network.yaml
# Every change of these files gives the ConfigMap another name, so that the pods restart one after the other.
configMapGenerator:
  - name: ringway-config
    files:
      - config/node.yaml
      - config/proxy.yaml
images:
  - name: ringway
    newName: registry.example/ringway
    newTag: 0.4.0
