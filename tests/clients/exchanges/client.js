// A client of `compare.py`. Usage: node client.js 1|2 METHOD URL UPLOAD|- BYTES_PER_SECOND|0 OUTPUT. Prints the status.
"use strict";

const fs = require("node:fs");
const http = require("node:http");
const http2 = require("node:http2");
const { once } = require("node:events");
const { pipeline } = require("node:stream/promises");
const { setTimeout: sleep } = require("node:timers/promises");

const [version, method, url, upload, rate, output] = process.argv.slice(2);

async function* paced(pieces) {
  for await (const piece of pieces) {
    yield piece;
    if (Number(rate)) await sleep((1000 * piece.length) / rate);
  }
}

async function main() {
  const headers = upload === "-" ? {} : { "content-length": fs.statSync(upload).size };
  const session = version === "2" && http2.connect(url).on("error", fail);
  const request = session
    ? session.request({ ":method": method, ":path": new URL(url).pathname, ...headers })
    : http.request(url, { method, headers, agent: new http.Agent({ keepAlive: true }) });
  request.on("error", fail);
  const send = async () => {
    const pieces = upload === "-" ? [] : fs.createReadStream(upload, { highWaterMark: 16_384 });
    for await (const piece of paced(pieces)) {
      if (!request.destroyed) await new Promise((written) => request.write(piece, written));
    }
    request.end();
  };
  const receive = async () => {
    const [head] = await once(request, "response");
    const body = session ? request : head;
    await pipeline(paced(body.iterator({ destroyOnReturn: false })), fs.createWriteStream(output));
    return session ? head[":status"] : head.statusCode;
  };
  const [, status] = await Promise.all([send(), receive()]);
  console.log(status);
  if (session) session.close();
}

function fail(error) {
  console.error(error.message);
  process.exit(1);
}

main().catch(fail);
