// The cluster's leader runs this file. `disco bootstrap` and `disco apply` send it to the cluster.

export async function init() {
  const provider = await AwsProvider.init({ name: "aws" });
  return new Cluster({ name: "site", provider });
}

// Every Ubuntu machine has Python. A real site has a program of its own, or an image: `image: "nginx:1"`.
const server = String.raw`
import http.server, os
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(f"<h1>Hello from {os.environ['DISCO_NODE_NAME']}</h1>\n".encode())
http.server.ThreadingHTTPServer((os.environ["DISCO_ADDRESS"], int(os.environ["PORT"])), Page).serve_forever()
`;

export function configure(cluster) {
  // The page is served over HTTPS. The cluster orders the certificate as soon as the domain name points to the cluster.
  cluster.service("site", { command: ["python3", "-c", server], replicas: 2, ports: [8000], public: "example.org" });
}
