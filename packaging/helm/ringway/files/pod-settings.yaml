# The settings that a proxy needs in a pod. The chart adds those that `config` lacks.
# IPv4 and IPv6, because the address of a pod may be of either kind.
listen: { data: "[::]:8080" }
# Probes and metrics only. The admin listener stays on loopback, where `kubectl exec` reaches it.
admin: { probes: "[::]:8083" }
# The time in which all parts of Kubernetes learn that the pod takes no new connections.
edge: { accept_grace: 10s }
