// server.js PEM: the application behind the ingress in `visitors`. It starts the servers whose ports its service declares.
const [crypto, fs, http, https, http2, net, stream, zlib] = ["crypto", "fs", "http", "https", "http2", "net", "stream", "zlib"].map(require);

const pem = fs.readFileSync(process.argv[2]);
const host = process.env.DISCO_ADDRESS;
const wide = { maxHeaderSize: 1 << 20, keepAliveTimeout: 300000, key: pem, cert: pem };
const text = "A line of text.\n".repeat(20000);
const block = Buffer.from(Array.from({ length: 50000 }, (_, at) => at % 250));
const counts = {};
const count = (name, more = 1) => (counts[name] = (counts[name] ?? 0) + more);

// A tab reports when its events, its WebSocket and 20 small requests have worked.
const tab = `<script>
  const events = new EventSource("/events?count=streams-of-tabs"), socket = new WebSocket("wss://" + location.host + "/ws");
  socket.onopen = () => socket.send("hello");
  const messages = [events, socket].map((source) => new Promise((done) => (source.onmessage = done)));
  const files = Array.from({ length: 20 }, (_, n) => fetch("/small?" + n).then((answer) => answer.json()));
  Promise.all([...messages, ...files]).then(() => fetch("/?count=tabs-" + performance.getEntriesByType("navigation")[0].nextHopProtocol));
</script>`;

const pages = {
  "/counts": (request, answer) => answer.end(JSON.stringify(counts)),
  "/tab": (request, answer) => answer.writeHead(200, { "content-type": "text/html" }).end(tab),
  "/tabs": (request, answer) =>
    answer.writeHead(200, { "content-type": "text/html" }).end('<script>for (let n = 0; n < 12; n++) open("/tab?" + n)</script>'),
  "/text": (request, answer, query) => answer.writeHead(200, { "content-type": query.type ?? "text/html", etag: '"1"' }).end(text),
  "/packed": (request, answer) => answer.writeHead(200, { "content-type": "text/html", "content-encoding": "gzip" }).end(zlib.gzipSync(text)),
  "/mirror": (request, answer) => request.pipe(answer),
  "/refuse": (request, answer) => answer.writeHead(413).end("too large"),
  "/events"(request, answer, query) {
    answer.writeHead(200, { "content-type": "text/event-stream" }).write("data: hello\n\n");
    answer.on("close", () => count(query.count, -1));
  },
  "/file"(request, answer, query) {
    answer.writeHead(200, { "content-length": query.mb * 1e6 });
    stream.pipeline(stream.Readable.from(Array(query.mb * 20).fill(block)), answer, () => {});
  },
  "/cookies"(request, answer, query) {
    answer.writeHead(200, { "set-cookie": Array.from({ length: query.n }, (_, n) => `c${n}=${"x".repeat(query.size)}`) }).end("set");
  },
  "/verify"({ headers }, answer) {
    const asked = ["method", "proto", "host", "uri", "for"].map((name) => headers[`x-forwarded-${name}`]).join(" ");
    if (headers.cookie === "user=ann") return answer.writeHead(204, { "remote-user": "ann", "remote-secret": "kept" }).end();
    answer.writeHead(302, { location: "https://login.test/", "set-cookie": "state=1" }).end(asked);
  },
};

// All other paths tell what has arrived.
const serve = (port) => (request, answer) => {
  const [path, search] = request.url.split("?");
  const query = Object.fromEntries(new URLSearchParams(search));
  count(query.count);
  if (pages[path]) return pages[path](request, answer, query);
  const { method, url, headers, httpVersion: version } = request;
  const digest = crypto.createHash("sha256");
  request.on("data", (data) => digest.update(data));
  request.on("end", () => {
    answer.setHeader("x-powered-by", "node");
    answer.setHeader("cache-control", "no-store");
    answer.end(JSON.stringify({ task: process.env.DISCO_TASK, port, method, url, version, headers, digest: digest.digest("hex") }));
  });
};

function withWebSockets(server) {
  new (require("ws").Server)({ server }).on("connection", (socket) => socket.on("message", (data) => socket.send(data)).on("error", () => {}));
  return server;
}

function withSocketIo(server) {
  require("socket.io")(server).on("connection", (socket) => socket.on("who", (reply) => reply(process.env.DISCO_TASK)));
  return server;
}

// Answers with the bytes that the path has in hexadecimal, and closes the connection.
function parrot(socket) {
  socket.on("error", () => {}).once("data", (head) => socket.end(Buffer.from(/ \/(\w*)/.exec(head)?.[1] ?? "", "hex")));
}

function grpcServer(isSecure) {
  const grpc = require("@grpc/grpc-js");
  const server = new grpc.Server();
  const failure = () => ({ code: grpc.status.NOT_FOUND, details: "no such note", metadata: grpc.Metadata.fromHttp2Headers({ why: "asked" }) });
  server.addService(require("@grpc/proto-loader").loadSync(`${__dirname}/echo.proto`).Echo, {
    Once: ({ request }, reply) => reply(request.text === "fail" ? failure() : null, request),
    Each: (call) => call.on("data", (note) => (note.text === "fail" ? call.emit("error", failure()) : call.write(note))).on("end", () => call.end()),
  });
  const { ServerCredentials } = grpc;
  const credentials = isSecure ? ServerCredentials.createSsl(null, [{ private_key: pem, cert_chain: pem }]) : ServerCredentials.createInsecure();
  return { listen: ({ port }) => server.bindAsync(`${host}:${port}`, credentials, (error) => error && console.error(error)) };
}

const servers = {
  7000: (serve) => withWebSockets(http.createServer(wide, serve)),
  7001: (serve) => withSocketIo(http.createServer(wide, serve)),
  7002: (serve) => withWebSockets(https.createServer(wide, serve)),
  7003: (serve) => withWebSockets(http2.createSecureServer({ ...wide, allowHTTP1: true }, serve)),
  7004: (serve) => http2.createServer({ settings: { maxConcurrentStreams: 100 } }, serve),
  7005: () => grpcServer(false),
  7006: () => grpcServer(true),
  7007: () => net.createServer(parrot),
};
for (const [label, make] of Object.entries(servers)) {
  const port = process.env[`DISCO_PORT_${label}`];
  if (port) make(serve(Number(label))).listen({ host, port: Number(port), backlog: 4096 });
}
