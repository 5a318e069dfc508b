# ringway in front of Redis, as `cargo xtask peers` runs it. {{NAMES}} are filled in.
pools:
  main:
    list: { {{SERVERS}} }
    # Every server has all keys, because each peer places them differently. Commands of a cache take the same path.
    redis: { listen: "{{LISTEN}}", cache: true }
listen: { admin: "{{ADMIN}}" }
edge: { workers: 1 }
