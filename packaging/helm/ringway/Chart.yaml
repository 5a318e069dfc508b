apiVersion: v2
name: ringway
description: Proxies that send each request to the pod that owns its key
type: application
version: 0.4.0
appVersion: "0.4.0"
# EndpointSlices tell terminating pods apart since 1.22.
kubeVersion: ">=1.22.0-0"
keywords: [proxy, consistent-hashing, sharding, redis]
