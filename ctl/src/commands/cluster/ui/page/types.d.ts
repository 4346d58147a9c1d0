// The JSON that `disco ui` sends, as far as the page reads it.

/** An entry of `projects`, from projects.rs. */
interface Project {
  name: string;
  version: number | null;
  outcome: string | null;
  git: string;
  branch: string;
  deployer: string | null;
  services: ProjectService[];
  /** The version that `disco apply --rollback` would choose, and the command for it. */
  previous: number | null;
  rollback: string | null;
  /** Newest first. */
  rollbacks: Rollback[];
  retry: string | null;
  unpin: string | null;
  deploys: Deploy[];
  deploys_error: string | null;
}

interface Deploy {
  version: number | null;
  at_ms: number | null;
  commit: string | null;
  subject: string | null;
  author: string | null;
  changes: string;
  plan: string | null;
  failed_tasks: string[];
  outcome: string;
  why: string | null;
  log: string | null;
  last_lines: string | null;
  rollback: string | null;
}

interface Rollback {
  at_ms: number;
  from: number | null;
  to: number;
  author: string | null;
  is_automatic: boolean;
}

interface ProjectService {
  name: string;
  short: string;
  published: string[];
  logs: string;
  restart: string | null;
  shell: string | null;
}

/** The answer to `state`, from mod.rs. */
interface State {
  now_ms: number;
  confirmed_ms: number | null;
  answered_ms: Record<string, number>;
  error: string | null;
  status: Status;
  usage: Usage[] | null;
  links: { service: string | null; target: string; open: number; opened: number; tasks: number }[];
  points: Point[];
  public: { addresses: { service: string; address: string }[] };
  copied: Record<string, { at_ms: number | null; place: string | null; problem: string | null; off: boolean; mirror: string | null }>;
  projects: Project[];
  losses: string[];
}

/** As `disco status --json` prints it. */
interface Status {
  cluster: { name: string };
  leader: string | null;
  nodes: ClusterNode[];
  instances: { state: string; desired: string }[];
  services: Service[];
  projects: { name: string; preview: { of: string; branch: string; state: string } | null }[];
  volumes: { name: string; node: string; used_by: string[]; mirror: { state: string } | null }[];
  certificates: { name: string; state: string; until_ms: number | null; problem: string | null }[];
  events: { at_ms: number; name: string; subject: string; text: string; author: string | null }[];
  problems: string[];
  problem_details: Problem[];
}

interface ClusterNode {
  id: string;
  name: string;
  role: string;
  state: string;
  leader: boolean;
  reason: string | null;
  /** These two only for a device. */
  behind?: string[];
  release?: { behind: boolean };
}

interface Service {
  name: string;
  image: string | null;
  command: string[];
  schedule: string | null;
  public: string[];
  desired: number;
  running: number;
  healthy: number;
  asleep: number;
  stopped: boolean;
  condition: { state: string; message: string | null };
  unplaced: string[];
  roll_problem: string | null;
  tasks: { node: string; state: string; wanted: boolean; last_error: string | null }[];
}

interface Problem {
  code: string;
  fields: { project?: string; service?: string; volume?: string; node?: string };
  text: string;
}

interface Usage {
  id: string;
  answered: boolean;
  memory: number;
  memory_used: number;
  disk: number;
  disk_free: number;
}

/** From history.rs. */
interface Point {
  at_ms: number;
  nodes: Record<string, [cpu: number, memory: number] | undefined>;
  services: Record<string, [cpu: number, memory: number, requests: number] | undefined>;
  connections: number;
  requests: number;
}

/** The answer to `graphs`, from graphs.rs. */
interface ServiceHistory {
  since_ms: number;
  step_ms: number;
  metrics: Record<"cpu" | "memory" | "requests" | "errors" | "latency", Metric>;
  marks: Mark[];
  notes: string[];
}

interface Metric {
  columns: (number | null)[];
  sums: number[] | null;
  peak: [value: number, at_ms: number] | null;
}

interface Mark {
  at_ms: number;
  kind: string;
  text: string;
  author: string | null;
}
