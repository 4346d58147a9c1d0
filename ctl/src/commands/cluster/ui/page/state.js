// What `disco ui` has said about the cluster, and the questions that several views ask of it.

import { span } from "./text.js";

const POINTS_KEPT_MS = 3600_000;
const REQUEST_MAX_MS = 30_000;

/** @type {State} The newest answer of `disco ui`. No view is drawn before the first one. */
export let latest;
/** @type {Point[]} The measurements for the live graphs. */
export let points = [];

/**
 * Sends a request to `disco ui`. Throws the text of an error. It gives up at last, because a browser has only six connections for all tabs.
 * @param {string} path @param {AbortSignal} [signal]
 */
export async function ask(path, signal) {
  const timeout = AbortSignal.timeout(REQUEST_MAX_MS);
  const answer = await fetch(path, { signal: signal ? AbortSignal.any([signal, timeout]) : timeout });
  if (!answer.ok) throw new Error(await answer.text());
  return answer;
}

export async function refresh() {
  latest = await (await ask(`state?${points.at(-1)?.at_ms ?? 0}`)).json();
  points = [...points, ...latest.points].filter((point) => point.at_ms > latest.now_ms - POINTS_KEPT_MS);
}

/** @param {number | null} at_ms */
export const ago = (at_ms) => at_ms && (latest.now_ms - at_ms < 60_000 ? "just now" : `${span(latest.now_ms - at_ms)} ago`);

/** @param {string} name */
export const projectOf = (name) => (/^[^/]+\//.test(name) ? name.split("/")[0] : "/");
/** @param {string} name */
export const serviceOf = (name) => latest.status.services.find((one) => one.name === name);
/** @param {Project} project */
export const servicesOf = (project) => project.services.flatMap(({ name }) => serviceOf(name) ?? []);
/** @param {Project} project */
export const previewOf = (project) => latest.status.projects.find(({ name }) => name === project.name)?.preview;

/** @param {Problem} problem @returns {Record<string, string>} the view that shows it */
export function placeOf({ fields: { project, service, volume } }) {
  if (project !== undefined) return { project: project || "/" };
  const deployed = service && latest.projects.find(({ deployer }) => deployer === service);
  if (deployed) return { project: deployed.name };
  return service ? { project: projectOf(service), service } : volume && !volume.startsWith("/") ? { project: projectOf(volume) } : {};
}
/** @param {Project} project */
export const problemsOf = (project) => latest.status.problem_details.filter((problem) => placeOf(problem).project === project.name);
/** @param {Service} service */
export const problemOf = (service) => latest.status.problem_details.find(({ fields }) => fields.service === service.name);

/** @param {ClusterNode} node */
export const isDevice = ({ role }) => role === "device";

/**
 * Whether a node should answer, but does not. This shows before the cluster declares the node lost. A node that has never answered
 * may just be out of the managers' reach, and a lost node that is no problem may be away.
 * @param {ClusterNode} node
 */
export const isSilent = ({ id, name, state }) => latest.usage?.find((one) => one.id === id)?.answered === false
  && (state === "lost" ? latest.status.problem_details.some(({ code, fields }) => code === "node_lost" && fields.node === name)
    : id in latest.answered_ms && (state === "ready" || latest.status.leader === null));

/** @param {Service} service @returns whether the status counts a task as running on a node that no longer answers */
const isInDoubt = (service) => latest.status.nodes.some((node) => !isDevice(node) && node.state !== "lost" && service.tasks.some((task) => task.wanted && task.node === node.id) && isSilent(node));

/** @type {Record<string, string>} */
const CONDITIONS = { ready: "good", stopped: "", progressing: "wait", blocked: "bad", failed: "bad" };
/** @param {Service} service @returns the look of its tasks, which is empty if none should run */
export function stateOf(service) {
  if (service.schedule && problemOf(service)) return "bad";
  const look = service.desired === 0 ? "" : CONDITIONS[service.condition.state] ?? "bad";
  return look === "good" && isInDoubt(service) ? "wait" : look;
}
/** A service that is starting has a problem too, because its tasks are missing. It is not red for that. @param {Service} service */
export const lookOf = (service) => (problemOf(service) && stateOf(service) !== "wait" ? "bad" : stateOf(service));

/** @param {Service} service */
export function healthOf(service) {
  if (service.stopped) return "stopped";
  if (service.schedule) return problemOf(service)?.code === "run_failed" ? "last run failed" : "scheduled";
  if (isInDoubt(service)) return "its node is silent";
  return service.asleep > 0 && service.running === 0 ? "asleep" : `${service.healthy} of ${service.desired} healthy`;
}
