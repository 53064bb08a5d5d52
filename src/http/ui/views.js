// The views. Each view is a function from `state`, which holds the latest responses, to DOM elements.

export { channel } from "./channels.js";
export { clusterSummary, login, cluster } from "./cluster.js";
export { events } from "./events.js";
export { explain } from "./explain.js";
export { idle } from "./idle.js";
export { nsqds, nsqd } from "./nsqds.js";
export { topics, topic } from "./topics.js";
