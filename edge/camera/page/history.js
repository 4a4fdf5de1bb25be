// The history of visits, in which one tap corrects a wrong answer.

import { $, button, change, changed, get, guarded, make, page, percent, settle } from "./shared.js";

const AT_ONCE = 20;
const TOUCHED_MS = 3000;
const WHEN = new Intl.DateTimeFormat(undefined, { weekday: "short", day: "numeric", month: "short", hour: "numeric", minute: "2-digit", second: "2-digit" });
let [count, touchedAt] = [AT_ONCE, -Infinity];

export async function showHistory() {
  const { visits: changes, classes } = page.now;
  const filter = $("#only");
  if (changed("only", classes)) {
    const chosen = filter.value;
    filter.replaceChildren(new Option("everything", ""), ...[...classes, "unknown"].map((name) => new Option(name, name, false, name === chosen)));
  }
  const isTouched = performance.now() - touchedAt < TOUCHED_MS; // a new visit must not push a button under a finger
  if (!$("#history").open || isTouched || !changed("history", [changes, classes, count, filter.value, page.question])) return;
  const { visits, more } = await get("history", { count, seen: filter.value });
  $("#visits").replaceChildren(...(visits.length ? visits.map(visitOf) : [make("li", { className: "soft" }, "Nothing yet.")]));
  $("#earlier").hidden = !more;
  settle($("#visits"));
}

function visitOf({ visit, at, region, seen, confidence, label, picture }) {
  const answer = (seen ?? "no prediction") + percent({ seen, confidence });
  const names = picture ? page.now.classes.filter((name) => name !== (label || seen)) : [];
  const correct = (name, existing) => () => change("correct", { visit, name, existing }, { done: () => (touchedAt = -Infinity) });
  const correctByTyping = async () => {
    const name = prompt("What was it?");
    if (name) await correct(name)();
  };
  const buttons = names.map((name) => button(`It was ${name}`, correct(name, true)));
  if (picture) buttons.push(button("Other…", correctByTyping, { className: "plain" }));
  const correction = label === seen ? `${label}, confirmed` : `${label}, corrected from ${seen}`;
  return make("li", { className: "visit" },
    picture ? make("img", { src: picture, alt: `Picture of ${label || seen}`, loading: "lazy" }) : make("div"),
    make("div", {},
      make("time", { dateTime: new Date(1000 * at).toISOString(), className: "soft" }, WHEN.format(1000 * at)),
      make("p", {}, (region ? `${region}: ` : "") + (label ? correction : answer)),
      make("div", { className: "buttons names" }, ...buttons)));
}

$("#visits").onpointerdown = () => (touchedAt = performance.now());
$("#history").ontoggle = $("#only").onchange = guarded(() => ((touchedAt = -Infinity), showHistory()));
$("#earlier").onclick = guarded(() => ((count += AT_ONCE), (touchedAt = -Infinity), showHistory()));
$("#clear").onclick = guarded(() => change("clear-history", {}));
