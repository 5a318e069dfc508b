// A backend of `compare.py`. Usage: node backend.js HOST:PORT. It stores only complete bodies.
"use strict";

const fs = require("node:fs");
const http = require("node:http");
const { setTimeout: sleep } = require("node:timers/promises");

async function store(request, name, bytesPerSecond) {
  const pieces = [];
  for await (const piece of request) {
    pieces.push(piece);
    if (bytesPerSecond) await sleep((1000 * piece.length) / bytesPerSecond);
  }
  fs.writeFileSync(`node/store/${name}.part`, Buffer.concat(pieces));
  fs.renameSync(`node/store/${name}.part`, `node/store/${name}`);
}

async function serve(request, response) {
  const [, , action, name] = request.url.split("/");
  if (action === "files") {
    response.setHeader("content-length", fs.statSync(`files/${name}`).size);
    fs.createReadStream(`files/${name}`).pipe(response);
  } else if (action === "store" || action === "sip") {
    await store(request, name, action === "sip" ? 100_000 : 0);
    response.writeHead(201).end();
  } else if (action === "accept") {
    const stored = store(request, name, 0);
    response.writeHead(202).end("accepted");
    await stored;
  } else {
    response.writeHead(action === "refuse" ? 401 : 500).end("no");
  }
}

const [host, port] = process.argv[2].split(":");
const options = { requestTimeout: 0, keepAliveTimeout: 600_000 };
http.createServer(options, (request, response) => serve(request, response).catch(() => {})).listen(port, host);
