// Asks the device for its state every second, or less often on a budget, and lets each part of the page show it.

import { showClasses } from "./classes.js";
import { showHistory } from "./history.js";
import { showLive } from "./live.js";
import { showRows } from "./rows.js";
import { showSetup } from "./setup.js";
import { $, all, button, changed, get, make, page, settle } from "./shared.js";

let requests = 0;

// The key follows the # of a link, so that it reaches no log. It moves to storage that only this origin can read.
function storeKey() {
  if (location.hash.length > 1) localStorage.setItem("key", location.hash.slice(1));
  history.replaceState(null, "", location.pathname);
}

page.refresh = async () => {
  const number = ++requests;
  try {
    const now = await get("now");
    if (number !== requests) return; // a later one is on its way
    if (!now.questions.some((each) => each.question === now.question)) {
      page.question = now.questions[0].question; // it was deleted or renamed
      return await page.refresh();
    }
    if (now.run !== page.now.run) redrawAll();
    [page.now, page.question] = [now, now.question];
    $("h1").textContent = document.title = `bitfleet camera on ${now.device}`;
    showProblems(now.problems);
    showQuestions();
    showLive();
    showSetup();
    await Promise.all([showRows(), showClasses(), showHistory()]);
  } catch (error) {
    if (number !== requests) return;
    page.now.cameras.forEach((each) => (each.live = ""));
    page.now.regions.forEach((each) => (each.seen = null));
    $("#connection").textContent = "";
    page.now.run = undefined;
    showProblems($("#locked").hidden ? [error.message] : []);
    showLive();
  }
};

// After a restart or an outage. The rows and the form for questions stay as they are, since the owner may be at work.
function redrawAll() {
  page.drawn = { rows: page.drawn.rows, "is-new": page.drawn["is-new"], "camera-list": page.drawn["camera-list"] };
  all(".missing").forEach((picture) => delete picture.dataset.attempts);
}

function showProblems(problems) {
  if (!changed("problems", problems)) return;
  if ($("#problems").children.length !== problems.length) settle();
  $("#problems").replaceChildren(...problems.map((text) => make("p", { className: "problem" }, text)));
}

function showQuestions() {
  const names = page.now.questions.map((each) => each.question);
  if (!changed("questions", [names, page.question])) return;
  const choose = (name) => async () => {
    page.question = name;
    await page.refresh();
    $("#questions [aria-pressed=true]")?.focus();
  };
  $("#questions").hidden = names.length < 2;
  $("#questions").replaceChildren(...names.map((name) =>
    button(name || "Unnamed question", choose(name), { ariaPressed: String(name === page.question) })));
}

document.onvisibilitychange = () => document.hidden || page.refresh();
onhashchange = storeKey;
storeKey();
for (;;) {
  if (!document.hidden) await page.refresh();
  await new Promise((resume) => setTimeout(resume, 1000 * (page.now.refresh_s ?? 1)));
}
