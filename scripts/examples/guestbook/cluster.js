// The cluster applies this file at each commit. README.md has the steps.

export const project = "guestbook";

export function configure(cluster) {
  cluster.service("db", {
    image: "postgres:17",
    env: { POSTGRES_PASSWORD: secret("db") },
    volumes: ["data:/var/lib/postgresql/data"],
    health: { tcp: 5432 },
  });
  cluster.service("web", {
    build: ".",
    env: { DB_PASSWORD: secret("db") },
    links: ["db"],
    after: { db: "healthy" },
    update: { before: ["python", "app.py", "migrate"] },
    ports: [8000],
    health: { http: "/" },
    public: "guestbook.example.org",
  });
}
