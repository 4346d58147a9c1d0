// The state of the whole cluster, the age of that knowledge, and the problems: one line each, which unfolds.

import { byId, fill, make } from "./dom.js";
import { isDevice, isSilent, latest, placeOf } from "./state.js";
import { byName, count, joined, moment, to } from "./text.js";

/** @typedef {keyof typeof SILENCES} Silence */
const SILENCES = {
  "no connection": "`disco ui` does not answer. If it has ended, start it again.",
  "no answer": "The cluster does not answer.",
  "no leader": "The cluster has no leader.",
};

/** @returns {[string, string]} the words and the look of the cluster's health */
function health() {
  const { nodes, problems, instances } = latest.status;
  const silent = nodes.filter(isSilent).map(({ name }) => name).sort(byName);
  const trouble = joined(silent.length > 0 && `no answer from ${silent.length > 2 ? count(silent.length, "node") : silent.join(" and ")}`,
    problems.length > 0 && count(problems.length, "problem"));
  return trouble ? [trouble, "bad"] : instances.some((one) => one.state !== one.desired) ? ["changing", "away"] : ["healthy", ""];
}

/** @param {Silence | null} silence why the page's data is old, if it is */
export function header(silence) {
  const [word, look] = silence ? [silence, "bad"] : health();
  const name = latest?.status.cluster.name ?? "Disco";
  const confirmed = latest?.confirmed_ms && moment(latest.confirmed_ms);
  // A narrow tab shows only the beginning of its title.
  document.title = look === "bad" ? `${word} · ${name}` : `${name}: ${word}`;
  document.body.classList.toggle("old", silence !== null);
  byId("name").textContent = name;
  byId("health").textContent = word;
  byId("health").className = `pill ${look}`;
  byId("fresh").textContent = confirmed ? `updated ${confirmed}` : "";
  byId("silence").hidden = !silence;
  fill("silence", [silence && make("b", {}, SILENCES[silence]),
    silence && latest && make("span", {}, confirmed ? ` What you see is from ${confirmed}.` : " What you see is what one node remembers, and may be old.")]);
  if (!latest) return;
  const { nodes } = latest.status;
  const leader = nodes.find((node) => node.leader);
  const devices = nodes.filter(isDevice).length;
  byId("facts").textContent = joined(count(nodes.length - devices, devices > 0 ? "server" : "node"), devices > 0 && count(devices, "device"),
    count(latest.projects.flatMap(({ services }) => services).length, "service"), !silence && leader && `${leader.name} leads`);
}

/** @param {Project} [shown] the open project, if any. Problems of nodes may concern it too; those of other projects do not. */
export function problems(shown) {
  const { status, error } = latest;
  /** @type {Problem[]} */
  const all = [...(error ? [{ code: "error", fields: {}, text: error }] : []), ...status.problem_details];
  const lines = all.filter((problem) => !shown || [undefined, shown.name].includes(placeOf(problem).project)).map((problem) => {
    const place = placeOf(problem);
    // `patch` leaves a line unfolded as long as this stays the same.
    return make("details", { "data-about": joined(shown?.name, problem.code, place.project, place.service, problem.fields.node) }, make("summary", {}, problem.text),
      place.project && !shown && make("p", {}, make("a", { href: to(place) }, `Open ${place.service ?? place.project}`)));
  });
  byId("problems").hidden = lines.length === 0;
  fill("problems", lines);
}
