// The cluster: nodes, volumes, certificates and events.

import { dot, fill, make } from "./dom.js";
import { clusterGraphs } from "./graphs.js";
import { ago, isDevice, isSilent, latest, points } from "./state.js";
import { byName, count, joined, moment, percent, size, someOf, span } from "./text.js";

export function cluster() {
  for (const part of [nodes, lists, events, clusterGraphs]) part(latest);
}

/** @param {string} name @param {number} used @param {number} all @param {string} text */
function meter(name, used, all, text) {
  const part = all > 0 ? Math.min(100, (100 * used) / all) : 0;
  return make("div", {}, `${name} ${text}`, make("div", { class: "bar" }, make("i", { class: part > 90 ? "full" : "", "width%": part })));
}

/** @param {State} state */
function nodes({ status, usage, answered_ms }) {
  const known = new Map((usage ?? []).map((node) => [node.id, node]));
  const servers = status.nodes.filter((node) => !isDevice(node));
  fill("node-list", [...servers.toSorted((a, b) => byName(a.name, b.name)).map((node) => {
    const used = known.get(node.id);
    const tasks = status.services.flatMap((service) => service.tasks).filter((task) => task.node === node.id && task.state === "running").length;
    const cpu = points.at(-1)?.nodes[node.name]?.[0] ?? 0;
    const silent = isSilent(node);
    const look = silent || ["lost", "left"].includes(node.state) ? "bad" : node.state === "ready" ? "good" : "wait";
    return make("div", { class: "node" },
      make("div", { class: "top" }, dot(look), make("b", {}, node.name), node.leader ? make("span", { class: "tag leads" }, "leader") : make("span", { class: "tag" }, node.role),
        node.state !== "ready" && make("span", { class: "bad-text" }, node.state), make("span", { class: "dim push" }, count(tasks, "task"))),
      silent && make("div", { class: "bad-text" }, node.id in answered_ms ? `no answer since ${moment(answered_ms[node.id])}` : "no answer"),
      node.state !== "ready" && node.reason && make("div", { class: "dim" }, node.reason),
      used?.answered && make("div", { class: "bars" }, meter("CPU", cpu, 100, percent(cpu)),
        meter("Memory", used.memory_used, used.memory, `${size(used.memory_used)} of ${size(used.memory)}`),
        used.disk > 0 && meter("Disk", used.disk - used.disk_free, used.disk, `${size(used.disk_free)} free`)));
  }), devices(status.nodes.filter(isDevice))]);
}

/** One card for all devices, of which there may be hundreds. @param {ClusterNode[]} all */
function devices(all) {
  const absent = all.filter(({ state }) => state === "lost");
  const behind = all.filter((node) => node.behind?.length || node.release?.behind);
  /** @param {string} what @param {ClusterNode[]} some */
  const line = (what, some) => some.length > 0 && make("div", { class: "dim" }, `${some.length} ${what}: ${someOf(some.map(({ name }) => name))}`);
  return all.length > 0 && make("div", { class: "node" },
    make("div", { class: "top" }, dot(absent.length < all.length ? "good" : ""), make("b", {}, count(all.length, "device")),
      make("span", { class: "dim push" }, `${all.length - absent.length} online`)),
    line("absent", absent), line("behind", behind));
}

/** @param {string} look @param {string} name @param {string} fact @param {string} more @param {string | null} problem */
const row = (look, name, fact, more, problem) => make("div", { class: "row" }, make("b", {}, dot(look), name),
  make("span", { class: "dim" }, fact), more && make("small", { class: "dim" }, more), problem && make("small", { class: "bad-text" }, problem));

/** @param {State} state */
function lists({ status, copied, now_ms }) {
  const deviceIds = new Set(status.nodes.filter(isDevice).map(({ id }) => id));
  // The volumes that a service has on its devices, like `buffer@shop12`, share one row.
  /** @type {Map<string, typeof status.volumes>} */
  const groups = new Map();
  for (const volume of status.volumes) {
    const key = deviceIds.has(volume.node) && volume.name.includes("@") ? volume.name.replace(/@.*/, "") : "";
    groups.set(key, [...(groups.get(key) ?? []), volume]);
  }
  const single = groups.get("") ?? [];
  groups.delete("");
  const summaries = [...groups].map(([name, volumes]) => {
    const backups = volumes.map((volume) => copied[volume.name]);
    const times = backups.flatMap(({ at_ms }) => at_ms ?? []);
    const troubled = volumes.filter((volume) => copied[volume.name].problem).map((volume) => volume.name);
    return row(troubled.length > 0 ? "bad" : backups.every(({ off }) => off) ? "" : times.length === volumes.length ? "good" : "wait", name,
      times.length > 0 ? `oldest backup ${ago(Math.min(...times))}` : "no backup", joined(`on ${count(volumes.length, "device")}`, `${times.length} backed up`),
      troubled.length > 0 ? `${someOf(troubled)}: ${copied[troubled[0]].problem}` : null);
  });
  fill("volumes", [...single.map(({ name, node, used_by, mirror }) => {
    const { at_ms, place, problem, off, mirror: pair } = copied[name];
    const facts = [`on ${status.nodes.find((one) => one.id === node)?.name ?? "no node"}`, pair, place && `backup on ${place}`, used_by.length ? `used by ${used_by.join(", ")}` : "not used"];
    return row(problem || (mirror && mirror.state !== "in_step") ? "bad" : off ? "" : at_ms ? "good" : "wait", name, at_ms ? `backup ${ago(at_ms)}` : "no backup", joined(...facts), problem);
  }), ...summaries], "There are no volumes.");
  fill("certificates", status.certificates.map(({ name, state, until_ms, problem }) =>
    row({ valid: "good", ordered: "wait" }[state] ?? "bad", name, state === "valid" && until_ms ? `valid for ${span(until_ms - now_ms)}` : state, "", problem)), "The cluster has no certificates for public names.");
}

/** @param {State} state */
function events({ status }) {
  fill("event-list", status.events.toReversed().map((event) =>
    make("div", { class: "event" }, make("span", { class: "dim", title: new Date(event.at_ms).toLocaleString() }, moment(event.at_ms)),
      make("span", {}, `${event.name}${event.subject ? ` ${event.subject}` : ""}`, event.text && make("span", { class: "dim" }, ` ${event.text}${event.author ? ` (by ${event.author})` : ""}`)))));
}
