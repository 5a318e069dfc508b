pools: { hold: ["10.0.0.1:80"] }
tables:
  shops: { file: shops.csv }
routes: [ { key: { host: true }, table: shops } ]
