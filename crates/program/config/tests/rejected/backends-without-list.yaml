backends: { hold_removed: 10s }
routes: [{ key: { host: true } }]
