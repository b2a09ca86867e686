// Counts requests, and keeps 200 MiB of buffers whose content is known. Worker threads replace them all the time.
const { Worker } = require("node:worker_threads");
const block = (seed) => Buffer.alloc(1 << 20, `block ${seed} `);
const blocks = Array.from({ length: 200 }, (_, seed) => ({ seed, bytes: block(seed) }));
let [requests, wrong] = [0, 0];
const check = ({ seed, bytes }) => (wrong += !block(seed).equals(bytes));

const make = `const { parentPort } = require("node:worker_threads"), block = ${block};
  parentPort.on("message", (seed) => setTimeout(() => parentPort.postMessage({ seed, bytes: block(seed) }), 100));`;
for (const first of [200, 201]) {
  const worker = new Worker(make, { eval: true });
  worker.on("message", (made) => {
    check(blocks[made.seed % 200]);
    blocks[made.seed % 200] = made;
    worker.postMessage(made.seed + 2);
  });
  worker.postMessage(first);
}

require("node:http").createServer({ keepAliveTimeout: 60_000 }, (request, response) => {
  if (request.url === "/check") blocks.forEach(check);
  else requests++;
  response.end(`requests ${requests} wrong ${wrong}\n`);
}).listen(8080);
