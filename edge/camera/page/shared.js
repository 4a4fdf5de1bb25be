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
const SETTLE_MS = 500; // longer than a double tap
const settling = new Map();
let hiding;
let unanswered; // the handler of the last tap, until it has finished
let lastChange = Promise.resolve();

export const classesOf = (question) => page.now.questions.find((each) => each.question === question)?.classes ?? [];

export function changed(part, value) {
  const before = page.drawn[part];
  page.drawn[part] = JSON.stringify(value);
  return before !== page.drawn[part];
}

// Call this when buttons move or appear. For a moment they ignore taps, which were aimed at what was there before.
export function settle(part = document.body) {
  part.classList.add("settling");
  clearTimeout(settling.get(part));
  settling.set(part, setTimeout(() => part.classList.remove("settling"), SETTLE_MS));
}

async function request(path, body) {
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
  // The device decides which changes need a confirmation, and words the question.
  if (answer.confirm && confirm(answer.message)) return request(path, { ...body, confirmed: answer.confirm });
  if (!response.ok) throw new Error(answer.confirm ? "Nothing was changed." : answer.message);
  return answer;
}

// Changes are sent one at a time, so that a correction cannot overtake the mistake on a slow network.
function inTurn(work) {
  const result = lastChange.then(work);
  lastChange = result.catch(() => {});
  return result;
}

export const post = (path, body) => inTurn(() => request(path, body));

// Asks for something about the question that is shown.
export const get = (path, values) =>
  request(`${path}?${new URLSearchParams({ ...(page.question !== undefined && { question: page.question }), ...values })}`);

// Sends a change, and shows its result. `done` updates the page, and `restore` reverts that after an undo.
export async function change(path, body, { done, restore } = {}) {
  const answer = await post(path, body);
  settle();
  done?.(answer);
  if (answer.undo) undos.push({ body: answer.undo, restore });
  else if (!("undo" in answer)) undos.length = 0; // Undo would seem to be about this change
  say(answer.message, answer.picture);
  page.refresh();
  return answer;
}

export function say(message, picture) {
  $("footer").hidden = false;
  $("#message").replaceChildren(...(picture ? [make("img", { src: picture, alt: "" })] : []), message);
  $("#undo").hidden = !undos.length;
  clearTimeout(hiding);
  if (!undos.length) hiding = setTimeout(() => ($("footer").hidden = true), MESSAGE_MS + MS_PER_LETTER * message.length);
}

// Wraps an event handler, so that its errors are shown, and a double tap does not send a button or form twice.
export const guarded = (handler) => async (event) => {
  event.preventDefault();
  if (event.type === "click" || event.type === "submit") {
    if (unanswered === handler) return;
    unanswered = handler;
  }
  await handler(event).catch((error) => say(error.message));
  if (unanswered === handler) unanswered = undefined;
};

export const button = (text, handler, properties) =>
  make("button", { type: "button", textContent: text, onclick: guarded(handler), ...properties });

$("#undo").onclick = guarded(async () => {
  await inTurn(async () => {
    const last = undos.at(-1);
    if (!last) return;
    const answer = await request("undo", last.body);
    undos.pop();
    settle();
    say(answer.message);
    if (answer.is_complete) last.restore?.();
  });
  page.refresh();
});
