# The base without TLS and access rules, for trials.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: tallystick
resources: [../../base]
components: [../../components/open]
