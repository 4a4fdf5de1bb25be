// Rows of pictures that one click labels: those that wait, and those that the accuracy finds confused.

import { $, all, button, change, changed, get, guarded, make, page, plural, settle } from "./shared.js";

const AT_ONCE = 200; // as in rows.py
const UNTOUCHED_MS = 20_000;
const MAX_ATTEMPTS = 3; // to load a picture
let touchedAt = -Infinity;

export async function showRows() {
  const { waiting, classes, review } = page.now;
  if (changed("row-names", classes)) {
    all(".row").forEach(showNames);
    $("#name-keys").textContent = hasNumbers() ? "a digit gives the row that name" : "1 to 9 name the row";
    settle();
  }
  all(".missing").forEach(loadAgain);
  $("#waiting").textContent = `${plural(waiting, "picture")} ${waiting === 1 ? "waits" : "wait"} for a label.`;
  // Rows must not move under a finger, so they are grouped again only if many are new and nobody is at work.
  const shown = all("#rows [data-id]").length;
  const isIdle = performance.now() - touchedAt > UNTOUCHED_MS && !$("#rows [aria-pressed=true], #rows input:focus");
  const isBehind = isIdle && Math.min(waiting, AT_ONCE) > 1.25 * shown;
  if (changed("rows", page.question) || (waiting && !shown) || isBehind) await load("rows");
  if (!$("#accuracy :focus, #accuracy [aria-pressed=true]") && changed("review", [review, page.question])) await load("accuracy");
}

async function load(part) {
  const [question, before] = [page.question, touchedAt];
  const { html } = await get(part);
  const isOutdated = question !== page.question || (part === "rows" && touchedAt !== before);
  if (isOutdated) return;
  $(`#${part}`).replaceChildren(parsed(html));
  settle($(`#${part}`));
}

export function prependRows(html) {
  const rows = parsed(html);
  settle();
  for (const { dataset } of all("[data-id]", rows)) all("#rows [data-id]").find((each) => each.dataset.id === dataset.id)?.remove();
  all("#rows .row:not(:has([data-id]))").forEach((row) => row.remove());
  $("#rows").prepend(rows);
  $("#rows .row").focus();
}

function parsed(html) {
  const parts = make("template", { innerHTML: html }).content;
  for (const row of all(".row", parts)) {
    addNaming(row);
    all("[data-id]", row).forEach(makeSelectable);
  }
  return parts;
}

export function addNaming(row) {
  row.append($("#naming").content.cloneNode(true));
  showNames(row);
  $("form", row).onsubmit = guarded(({ target }) => submit(row, "label", { name: target.elements.label.value }));
  $(".delete", row).onclick = guarded(() => submit(row, "delete"));
}

export function makeSelectable(picture) {
  picture.onclick = () => picture.setAttribute("aria-pressed", picture.ariaPressed !== "true");
  $("img", picture).onerror = () => picture.classList.add("missing");
  $("img", picture).onload = () => picture.classList.remove("missing");
  return picture;
}

function loadAgain(picture) {
  const attempts = Number(picture.dataset.attempts ?? 1);
  if (attempts >= MAX_ATTEMPTS || !$("img", picture).complete) return;
  picture.dataset.attempts = attempts + 1;
  $("img", picture).src = picture.dataset.id;
}

// Keys that count the buttons would be confused with names that are numbers.
const hasNumbers = () => page.now.classes.some((name) => /^\d/.test(name));

function showNames(row) {
  const focused = $(".names :focus", row)?.value;
  const names = page.now.classes.filter((name) => name !== row.dataset.class);
  $(".names", row).replaceChildren(...names.map((name, at) => {
    const className = name === row.dataset.suggestion ? "suggested" : "";
    const each = button(name, () => submit(row, "label", { name, existing: true }), { value: name, className });
    if (!hasNumbers() && at < 9) each.dataset.key = at + 1;
    return each;
  }));
  all(".names button", row).find((each) => each.value === focused)?.focus();
  const { suggestion } = row.dataset;
  if (suggestion && !page.now.classes.includes(suggestion)) $("h3", row).textContent = plural(all("[data-id]", row).length, "picture");
}

// In a gallery a tap selects a picture. In other rows it leaves the picture out. One that could not be shown is never sent.
const chosen = (row) => all(`[aria-pressed=${row.matches(".gallery")}]:not(.missing)`, row);

// Sends a row's pictures. The row is inert meanwhile, so that a double click cannot send it twice.
async function submit(row, path, values) {
  if (row.inert) return;
  const [pictures, parent, question] = [chosen(row), row.parentElement, page.question];
  if (!pictures.length) throw new Error("No picture is selected, or none could be loaded.");
  const next = row.nextElementSibling ?? row.previousElementSibling;
  const isGallery = row.matches(".gallery");
  const restore = () => {
    if (isGallery || question !== page.question) return;
    parent.prepend(row);
    showNames(row);
    row.focus();
  };
  const done = () => {
    if (isGallery) return pictures.forEach((picture) => picture.remove());
    row.remove();
    next?.focus({ preventScroll: true });
  };
  row.inert = true;
  await change(path, { pictures: pictures.map((each) => each.dataset.id), ...values }, { restore, done })
    .finally(() => (row.inert = false));
}

$("#regroup").onclick = guarded(() => load("rows"));
for (const kind of ["pointerdown", "focusin"]) $("#rows").addEventListener(kind, () => (touchedAt = performance.now()));

document.onkeydown = (event) => {
  if (event.target.matches("input, select") || event.ctrlKey || event.metaKey || event.altKey || event.repeat) return;
  const row = event.target.closest(".row") ?? $("#rows .row");
  const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
  if (event.key === "u") $("#undo").click();
  else if (row && /^\d$/.test(event.key)) $(`.names :is([data-key="${event.key}"], [value="${event.key}"])`, row)?.click();
  else if (row && step) {
    const pictures = all("[data-id]", row);
    pictures.at((pictures.indexOf(event.target) + step) % pictures.length)?.focus();
  }
};
