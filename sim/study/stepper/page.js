// Shows the steps of steps.py. Texts of the run reach the page only through textContent, never as markup.
"use strict";

const byId = (id) => document.getElementById(id);
const story = JSON.parse(byId("story").textContent);

// Sizes are in pixels.
const ROWS_MIN = 6, ROWS_MAX = 17, ROW_HEIGHT = 25, HEAD_HEIGHT = 44, TIME_WIDTH = 76, LANE_WIDTH_MIN = 62, LABEL_WIDTH = 400;
// Messages that arrive more steps ahead than this are not drawn on their way.
const AHEAD_MAX = 300;
const IS_IN_NOTEBOOK = location.protocol === "about:";
const PLAY_MS = 700;
const SOUGHT = {
  lie: (step) => step.lie,
  loss: (step) => step.lost,
  fault: (step) => step.kind === "fault",
  violation: (step) => step.kind === "violation",
};

let steps = [];  // The steps of the chosen operation, or all steps.
let lanes = [];  // The processes that take part in these steps.
let current = 0;
let player = null;

const isMessage = (step) => step.kind === "request" || step.kind === "reply";
const milliseconds = (us) => (us / 1000).toFixed(3);

function choose(operation) {
  const shown = steps[current];
  steps = story.steps;
  if (operation !== "") {
    const own = new Set(steps.filter((step) => step.ops?.includes(Number(operation))));
    const times = [...own].map((step) => step.time_us);
    const isDuring = (step) => times[0] <= step.time_us && step.time_us <= times.at(-1);
    steps = steps.filter((step) => own.has(step) || (step.source === undefined && isDuring(step)));
  }
  const involved = new Set(steps.flatMap((step) => [step.source, step.target]));
  const isNode = (process) => story.processes[process].startsWith("n");
  const taking = [...story.processes.keys()].filter((process) => involved.has(process) || isNode(process));
  lanes = [...taking.filter((process) => !isNode(process)), ...taking.filter(isNode)];
  byId("operation").value = operation;
  byId("slider").max = steps.length - 1;
  for (const [id, isSought] of Object.entries(SOUGHT)) byId(id).disabled = !steps.some(isSought);
  return Math.max(0, steps.indexOf(shown));
}

function go(index) {
  current = Math.max(0, Math.min(steps.length - 1, index));
  const step = steps[current];
  byId("slider").value = current;
  byId("position").textContent = `Step ${current + 1} of ${steps.length}, at ${milliseconds(step.time_us)} ms`;
  byId("text").textContent = step.text;
  byId("lie").textContent = following("lie") < 0 ? "Next lie" : `Next lie: step ${following("lie") + 1}`;
  byId("follow").hidden = !step.ops || byId("operation").value !== "";
  if (current === steps.length - 1 && player !== null) togglePlay();
  draw();
}

// The address names the step, so that a link or a reload shows it again. Browsers limit how often it may change.
let addressTimer = null;
function visit(index) {
  go(index);
  if (IS_IN_NOTEBOOK) return; // The page has no address there.
  clearTimeout(addressTimer);
  addressTimer = setTimeout(() => {
    const operation = byId("operation").value;
    history.replaceState(null, "", `#step=${current + 1}` + (operation && `&operation=${operation}`));
  }, 200);
}

function readAddress() {
  clearTimeout(addressTimer);
  const asked = new URLSearchParams(location.hash.slice(1));
  const operation = asked.get("operation") ?? "";
  choose(Object.hasOwn(story.operations, operation) ? operation : "");
  go((parseInt(asked.get("step"), 10) || 1) - 1);
}

// Return the index of the next step of a kind, or -1. After the last one comes the first.
function following(id) {
  const later = steps.findIndex((step, index) => index > current && SOUGHT[id](step));
  return later >= 0 ? later : steps.findIndex(SOUGHT[id]);
}

function seek(id) {
  if (following(id) >= 0) visit(following(id));
}

function togglePlay() {
  clearInterval(player);
  player = player === null ? setInterval(() => visit(current + 1), PLAY_MS) : null;
  byId("play").textContent = player === null ? "Play" : "Pause";
}

// --- the diagram ---

function add(parent, tag, attributes, text) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  if (text !== undefined) element.textContent = text;
  return parent.appendChild(element);
}

// Return the row in which a message left: the row of its cause, or halfway between two rows.
function departure(index) {
  const { sent_us, source } = steps[index];
  let low = 0, high = index;
  while (low < high) {
    const middle = (low + high) >> 1;
    if (steps[middle].time_us <= sent_us) low = middle + 1; else high = middle;
  }
  for (let row = low - 1; row >= 0 && steps[row].time_us === sent_us; row--) {
    if (!steps[row].lost && (steps[row].target ?? steps[row].source) === source) return row;
  }
  return low - 0.5;
}

function stateOf(process) {
  const now = steps[current].time_us;
  const state = story.states.findLast(([time, node]) => node === process && time <= now)?.[2] ?? "active";
  return state !== "active" ? state : story.liars.includes(process) ? "liar" : "";
}

function arrow(group, [x1, y1], [x2, y2], step) {
  const length = Math.hypot(x2 - x1, y2 - y1) || 1, dx = (x2 - x1) / length, dy = (y2 - y1) / length;
  if (step.lost) {
    const x = x2 - 14 * Math.sign(dx), cross = add(group, "g", { class: "cross" });
    add(group, "line", { x1, y1, x2: x, y2 });
    for (const up of [-5, 5]) add(cross, "line", { x1: x - 5, y1: y2 + up, x2: x + 5, y2: y2 - up });
    return;
  }
  const size = step.lie ? 12 : 9, x = x2 - size * dx, y = y2 - size * dy, wing = 0.45 * size;
  add(group, "line", { x1, y1, x2: x, y2: y });
  add(group, "polygon", { points: [x2, y2, x - wing * dy, y + wing * dx, x + wing * dy, y - wing * dx].join(" ") });
}

// A notebook's frame has to fit on a small screen together with its buttons.
function rowCount() {
  if (!IS_IN_NOTEBOOK) return ROWS_MAX;
  const room = innerHeight - byId("scroller").offsetTop - byId("legend").offsetHeight - HEAD_HEIGHT - 12;
  return Math.max(ROWS_MIN, Math.min(ROWS_MAX, Math.floor(room / ROW_HEIGHT)));
}

function draw() {
  const svg = byId("diagram"), room = byId("scroller").clientWidth;
  const laneWidth = Math.max(LANE_WIDTH_MIN, Math.min(120, (room - TIME_WIDTH - LABEL_WIDTH) / lanes.length));
  const right = TIME_WIDTH + laneWidth * lanes.length, width = Math.max(room, right + LABEL_WIDTH);
  const rows = rowCount(), height = HEAD_HEIGHT + rows * ROW_HEIGHT, first = Math.max(0, current - rows + 2);
  const xOf = (process) => TIME_WIDTH + laneWidth * (lanes.indexOf(process) + 0.5);
  const yOf = (row) => HEAD_HEIGHT + ROW_HEIGHT * (row - first + 0.5);
  svg.replaceChildren();
  svg.setAttribute("width", Math.floor(width));
  svg.setAttribute("height", height);

  for (let index = first; index <= current; index++) {
    const y = yOf(index) - ROW_HEIGHT / 2, name = index === current ? "row current" : "row";
    add(svg, "rect", { class: name, x: 0, y, width, height: ROW_HEIGHT }).onclick = () => visit(index);
  }
  for (const x of lanes.map(xOf)) add(add(svg, "g", { class: "lane" }), "line", { x1: x, y1: 0, x2: x, y2: height });

  for (let index = first; index < Math.min(steps.length, current + AHEAD_MAX); index++) {
    const step = steps[index], y = yOf(index), isAhead = index > current;
    if (isAhead && (!isMessage(step) || departure(index) > current)) continue;
    const names = [step.kind, step.lie && "lie", step.lost && "lost", isAhead && "flying"];
    const group = add(svg, "g", { class: names.filter(Boolean).join(" ") }), x = xOf(step.source);
    if (isAhead) {
      const from = departure(index), share = (current + 0.6 - from) / (index - from);
      add(group, "line", { x1: x, y1: yOf(from), x2: x + share * (xOf(step.target) - x), y2: yOf(current + 0.6) });
      continue;
    }
    if (isMessage(step)) arrow(group, [x, yOf(departure(index))], [xOf(step.target), y], step);
    else if (step.kind === "silence") add(group, "circle", { class: "ring", cx: x, cy: y, r: 6 });
    else if (step.kind === "begin") add(group, "circle", { class: "mark", cx: x, cy: y, r: 5 });
    else if (step.kind === "end") add(group, "rect", { class: "mark", x: x - 5, y: y - 5, width: 10, height: 10 });
    else add(group, "line", { x1: TIME_WIDTH, y1: y, x2: right, y2: y });
    add(add(svg, "g", {}), "text", { class: "time", x: TIME_WIDTH - 6, y: y + 4 }, milliseconds(step.time_us));
    const marks = (step.lie ? `LIE ${step.lie}: ` : "") + (step.lost ? "LOST: " : "");
    shorten(add(group, "text", { class: "label", x: right + 8, y: y + 4 }, marks + step.label), width - right - 12);
  }

  add(svg, "rect", { class: "cover", x: 0, y: 0, width, height: HEAD_HEIGHT });
  add(svg, "text", { class: "time", x: TIME_WIDTH - 6, y: 16 }, "ms");
  for (const process of lanes) {
    const name = story.processes[process].replace("adversary", "evil").replace("administrator", "admin");
    add(svg, "text", { class: "centred", x: xOf(process), y: 16 }, name);
    shorten(add(svg, "text", { class: "centred lie", x: xOf(process), y: 34 }, stateOf(process)), laneWidth - 2);
  }
}

function shorten(label, width) {
  let chars = [...label.textContent];
  while (chars.length && label.getComputedTextLength() > width) {
    chars = chars.slice(0, Math.min(chars.length - 1, (chars.length * width) / label.getComputedTextLength()));
    label.textContent = chars.join("") + "…";
  }
}

// --- the controls ---

const KEYS = {
  ArrowLeft: () => visit(current - 1),
  ArrowRight: () => visit(current + 1),
  Home: () => visit(0),
  End: () => visit(steps.length - 1),
  p: togglePlay,
  l: () => seek("lie"),
  x: () => seek("loss"),
  f: () => seek("fault"),
  v: () => seek("violation"),
};
document.onkeydown = (event) => {
  const action = KEYS[event.key] ?? KEYS[event.key.toLowerCase()];
  if (!action || event.ctrlKey || event.altKey || event.metaKey || event.target === byId("operation")) return;
  event.preventDefault();
  action();
};
byId("back").onclick = KEYS.ArrowLeft;
byId("next").onclick = KEYS.ArrowRight;
byId("play").onclick = togglePlay;
for (const id of Object.keys(SOUGHT)) byId(id).onclick = () => seek(id);
byId("slider").oninput = (event) => visit(Number(event.target.value));
byId("operation").onchange = (event) => visit(choose(event.target.value));
byId("follow").onclick = () => visit(choose(String(steps[current].ops[0])));
window.onhashchange = readAddress;
window.onresize = draw;

document.body.classList.toggle("framed", IS_IN_NOTEBOOK);
document.title = byId("title").textContent = story.title;
byId("facts").textContent = story.facts.join(" · ");
for (const [id, name] of Object.entries(story.operations)) byId("operation").add(new Option(name, id));
readAddress();
