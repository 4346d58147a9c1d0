// One project: its services and deploys, and beside them the chosen one.

import { byId, command, dot, fill, make } from "./dom.js";
import { serviceGraphs } from "./graphs.js";
import { follow } from "./logs.js";
import { map } from "./map.js";
import { addressesOf } from "./projects.js";
import { healthOf, isDevice, latest, lookOf, previewOf, problemOf, serviceOf, servicesOf } from "./state.js";
import { count, joined, to } from "./text.js";
import { idOf, listDeploys, oneDeploy } from "./versions.js";

// As `LISTED_MAX` in render/devices.rs.
const LOGGED_DEVICES = 10;

/**
 * Returns the view that a project opens on: a service with a problem, else a failed deploy, else the public service.
 * @param {Project} project @returns {Record<string, string> | undefined}
 */
function firstView(project) {
  const services = servicesOf(project);
  const last = project.deploys.find(({ outcome }) => outcome === project.outcome) ?? project.deploys[0];
  const troubled = services.find((one) => lookOf(one) === "bad") ?? services.find(problemOf);
  const service = troubled ?? (project.outcome === "failed" && last ? undefined : services.find((one) => one.public.length > 0) ?? services[0]);
  return service ? { service: service.name } : last && { deploy: idOf(last) };
}

/** @param {Project} project @param {URLSearchParams} view */
export function oneProject(project, view) {
  const { name, services, deploys } = project;
  const first = !view.has("service") && !view.has("deploy") && firstView(project);
  if (first) {
    // What a person looks at must not change when a deploy fails.
    view = new URLSearchParams({ project: name, ...first });
    history.replaceState(null, "", `#${view}`);
  }
  const service = services.find((one) => one.name === view.get("service"));
  const deploy = view.has("deploy") ? deploys.find((one) => [idOf(one), one.commit].includes(view.get("deploy"))) : undefined;
  const preview = previewOf(project);
  fill("title", [make("h1", {}, name === "/" ? "First project" : name), preview && make("span", { class: "tag" }, `preview of ${preview.of}`), ...addressesOf(services),
    project.git && make("span", { class: "dim cut" }, joined(project.git, project.branch)), project.unpin && make("span", { class: "wait-text" }, "pinned: it takes no new commits")]);
  fill("services", servicesOf(project).map((one, at) => make("a", { class: "item", href: to({ project: name, service: one.name }), "aria-current": services[at] === service && "true" },
    make("b", { class: "cut" }, dot(lookOf(one)), services[at].short), make("span", { class: "dim" }, healthOf(one)))), project.deployer ? "There are none yet." : "There are none: declare one in cluster.js, then run `disco apply`.");
  listDeploys(project, deploy);
  byId("pane").hidden = !view.has("service") && !view.has("deploy");
  byId("figures").hidden = !service;
  if (service) oneService(project, service);
  else if (deploy) oneDeploy(project, deploy);
  else {
    fill("about", [make("p", {}, `This project has no ${view.has("service") ? `service ${view.get("service")}` : `deploy ${view.get("deploy")} in its list`}.`)]);
    follow(null);
  }
  map(name, service?.name);
}

/** @param {Project} project @param {ProjectService} entry */
function oneService(project, { name, short, published, logs, restart, shell }) {
  const service = /** @type {Service} */ (serviceOf(name));
  const program = service.image ?? service.command.join(" ");
  const tasks = service.tasks.filter((task) => task.wanted);
  const nodeById = new Map(latest.status.nodes.map((node) => [node.id, node]));
  const homes = [...new Set(tasks.flatMap((task) => nodeById.get(task.node) ?? []))];
  const devices = homes.filter(isDevice);
  const nodes = homes.filter((node) => devices.length <= 3 || !isDevice(node)).map((node) => node.name);
  if (devices.length > 3) nodes.push(count(devices.length, "device"));
  const behind = latest.status.nodes.filter((node) => node.behind?.includes(name)).length;
  // The tasks of a job end as intended, with "exit code 0".
  const ended = service.schedule || service.condition.state === "ready" ? undefined : tasks.find((task) => task.state !== "running" && task.last_error);
  const why = service.condition.message ?? service.unplaced[0] ?? service.roll_problem ?? ended?.last_error ?? problemOf(service)?.text;
  fill("about", [make("h3", {}, short), make("p", { class: "dim subtitle" }, make("span", { class: "cut", title: program }, program),
    make("span", {}, joined(service.schedule, nodes.length > 0 && `on ${nodes.join(", ")}`, behind > 0 && `${count(behind, "device")} behind`, ...published))),
    why && make("p", { class: "why", tabindex: 0 }, why), command("Logs", why && logs),
    command("Restart", restart), command("Shell", shell), command("Roll back", project.rollback), command("Unpin", project.unpin)]);
  serviceGraphs(service);
  follow(`service=${name}&follow`, devices.length > LOGGED_DEVICES ? `Logs of ${LOGGED_DEVICES} devices` : "Logs");
}

addEventListener("click", async ({ target }) => {
  if (!(target instanceof Element)) return;
  // On a narrow screen, the chosen item is shown below or above the list.
  if (target.closest(".item, #map a[href]")) setTimeout(() => byId("pane").scrollIntoView({ block: "nearest" }), 50);
  const code = target.matches(".command button") && target.previousElementSibling;
  if (!code) return;
  getSelection()?.selectAllChildren(code);
  target.textContent = await navigator.clipboard.writeText(code.textContent).then(() => "Copied", () => "Selected");
});
