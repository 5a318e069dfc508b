cluster: {}
node: { zone: a }
