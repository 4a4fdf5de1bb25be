// What all parts of the page share: requests, messages, and what the device last said.

export const $ = (selector, within = document) => within.querySelector(selector);
export const all = (selector, within = document) => [...within.querySelectorAll(selector)];
export const plural = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;
export const percent = ({ seen, confidence }) => (seen && seen !== "unknown" ? ` ${Math.round(100 * confidence)} %` : "");

export function make(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

export const page = {
  now: { cameras: [], regions: [], questions: [], classes: [] },
  question: undefined, // the one that is shown; the device picks the first
  drawn: {}, // what each part last showed
  refresh: async () => {},
};
const undos = [];
const MESSAGE_MS = 6000; // a message stays this long, plus the time to read it, or for as long as it can be undone
const MS_PER_LETTER = 50;
let hiding;

export const classesOf = (question) => page.now.questions.find((each) => each.question === question)?.classes ?? [];

export function changed(part, value) {
  const before = page.drawn[part];
  page.drawn[part] = JSON.stringify(value);
  return before !== page.drawn[part];
}

export async function request(path, body) {
  const response = await fetch(path, {
    method: body ? "POST" : "GET",
    body: body && JSON.stringify(body),
    headers: { Authorization: `Bearer ${encodeURIComponent(localStorage.getItem("key") ?? "")}` },
    signal: AbortSignal.timeout(body ? 40_000 : 8000),
  }).catch(() => Promise.reject(new Error("The device does not respond.")));
  const isLocked = response.status === 401;
  $("#locked").hidden = !isLocked;
  $("#content").hidden = isLocked;
  const answer = await response.json();
  if (!response.ok) throw new Error(answer.message);
  if (answer.message) say(answer.message);
  return answer;
}

// Asks for something about the question that is shown.
export const get = (path, values) =>
  request(`${path}?${new URLSearchParams({ ...(page.question !== undefined && { question: page.question }), ...values })}`);

// Sends a change, and shows its result. `done` updates the page, and `restore` reverts that after an undo.
export async function change(path, body, { done, restore } = {}) {
  const answer = await request(path, body);
  done?.();
  if (answer.undo) undos.push({ path: path === "correct" ? path : "label", requests: answer.undo, restore });
  else undos.length = 0; // their pictures may have moved
  say(answer.message);
  await page.refresh();
  return answer;
}

export function say(message) {
  $("footer").hidden = false;
  $("#message").textContent = message;
  $("#undo").hidden = !undos.length;
  clearTimeout(hiding);
  if (!undos.length) hiding = setTimeout(() => ($("footer").hidden = true), MESSAGE_MS + MS_PER_LETTER * message.length);
}

// Wraps an event handler, so that its errors are shown.
export const guarded = (handler) => (event) => {
  event.preventDefault();
  handler(event).catch((error) => say(error.message));
};

export const button = (text, handler, properties) =>
  make("button", { type: "button", textContent: text, onclick: guarded(handler), ...properties });

$("#undo").onclick = guarded(async () => {
  const last = undos.at(-1);
  if (!last) return;
  for (const values of last.requests) await request(last.path, values);
  undos.pop();
  say("Undone.");
  last.restore?.();
  await page.refresh();
});
