// clients.js NAME ARGUMENT...: the visitors of `visitors` that use libraries of Node.js.
const { once } = require("events");
const net = require("net");

const times = (count, action) => Promise.all(Array.from({ length: count }, (_, n) => action(n)));

const clients = {
  // Opens WebSockets, 50 at a time. When all are open, each sends a message. Prints how many got it back.
  async websockets(url, count, bytes) {
    const [WebSocket, secureContext, sockets] = [require("ws"), require("tls").createSecureContext(), []];
    await times(50, async () => {
      while (sockets.length < count) {
        sockets.push(new WebSocket(url, { secureContext }));
        await once(sockets.at(-1), "open");
      }
    });
    const echoed = await times(count, async (n) => {
      const message = require("crypto").randomBytes(Number(bytes));
      sockets[n].send(message);
      return message.equals((await once(sockets[n], "message"))[0]);
    });
    console.log(echoed.filter(Boolean).length);
  },

  // Ten clients with Socket.IO's defaults: they poll, change to a WebSocket, and keep no cookies. Prints the task of each.
  async socketio(url) {
    await times(10, async () => {
      const socket = require("socket.io-client")(url, { forceNew: true });
      await new Promise((done, fail) => socket.on("connect_error", fail).on("disconnect", fail).io.engine.on("upgrade", done));
      console.log(await socket.emitWithAck("who"));
    });
  },

  // Passes connections on, with 25 ms of delay in each direction. Not every kernel has netem.
  async delay(port, target) {
    const carry = (from, to) => {
      from.on("data", (data) => setTimeout(() => to.write(data), 25));
      from.on("end", () => setTimeout(() => to.end(), 25)).on("error", () => setTimeout(() => to.destroy(), 25));
    };
    const options = { host: "127.0.0.1", allowHalfOpen: true, noDelay: true };
    const server = net.createServer(options, (visitor) => {
      const ingress = net.connect({ ...options, port: Number(target) });
      carry(visitor, ingress);
      carry(ingress, visitor);
    });
    await once(server.listen(Number(port), options.host), "close");
  },
};

clients[process.argv[2]](...process.argv.slice(3)).then(() => process.exit());
