// Reloads the page's sections, and warns if their figures are old. The server renders and escapes all content.
"use strict";

const RELOAD_MS = 2500;
const STALE_S = 30;
const byId = (id) => document.getElementById(id);
// The server's HTML of each section. A section that has not changed is left alone, with its focus and selection.
const shown = new Map([...document.querySelectorAll("nav, main > section")].map((x) => [x.id, x.innerHTML]));
let examinedAt = new Date();

function replaceSections(page) {
  const focused = document.activeElement.id;
  for (const [id, html] of shown) {
    const section = page.getElementById(id);
    if (section.innerHTML !== html) {
      shown.set(id, section.innerHTML);
      byId(id).replaceChildren(...section.childNodes);
    }
  }
  if (focused) byId(focused)?.focus({ preventScroll: true });
  document.title = page.title;
}

// Returns why the page is not up to date, or an empty string.
async function reload() {
  if (byId("pause").checked) return "Paused.";
  try {
    const response = await fetch(".", { signal: AbortSignal.timeout(4 * RELOAD_MS) });
    if (!response.ok) return `The dashboard answers with error ${response.status}: see its log.`;
    replaceSections(new DOMParser().parseFromString(await response.text(), "text/html"));
    const age = Number(response.headers.get("Age"));
    examinedAt = new Date(Date.now() - 1000 * age);
    return age > STALE_S ? "The dashboard is still waiting for the nodes." : "";
  } catch {
    return "The dashboard does not answer. Is quorumcache dashboard still running?";
  }
}

async function keepReloading() {
  const trouble = await reload();
  const time = `${examinedAt.toISOString().slice(11, 19)} UTC`;
  const warning = trouble && `${trouble} This page shows the state at ${time}.`;
  if (byId("stale").textContent !== warning) byId("stale").textContent = warning;
  byId("time").textContent = time;
  setTimeout(keepReloading, RELOAD_MS);
}

document.addEventListener("click", async ({ target }) => {
  if (!target.matches(".command button")) return;
  const code = target.previousElementSibling;
  try {
    await navigator.clipboard.writeText(code.textContent);
    target.textContent = "Copied";
  } catch {
    getSelection().selectAllChildren(code);
    target.textContent = "Selected";
  }
  setTimeout(() => (target.textContent = "Copy"), RELOAD_MS);
});

keepReloading();
