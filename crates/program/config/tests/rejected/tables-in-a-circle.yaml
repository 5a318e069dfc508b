pools: { pod-1: ["10.0.0.1:80"] }
tables:
  one: { file: one.csv, unlisted: { table: two } }
  two: { file: two.csv, unlisted: { table: one } }
routes: [ { key: { host: true }, table: one } ]
