// The forms for questions, cameras and Home Assistant.

import { enterBox, enteredBox, showLive } from "./live.js";
import { $, button, change, changed, guarded, page, plural } from "./shared.js";

const form = $("#region");
let edited = null; // the name of the region in the form; null for a new one

export function showSetup() {
  const { cameras, regions, questions, fleet_questions: ofFleet, mqtt, connected, mqtt_pictures: hasPictures } = page.now;
  const names = cameras.map((each) => each.camera);
  if (changed("camera-list", names)) {
    form.elements.camera.replaceChildren(...names.map((name) => new Option(name || "first camera", name)));
    form.elements.camera.parentElement.hidden = names.length < 2;
    $("#camera-list").replaceChildren(...names.slice(1).map((name) =>
      button(`Remove ${name}`, () => change("camera", { name, source: "" }))));
  }
  const isNew = questions.every((each) => !each.question && !each.labelled);
  if (changed("is-new", isNew) && isNew) $("#regions").open = true; // asking a question is the first step
  const labelled = questions.find((each) => !each.question)?.labelled ?? 0;
  form.elements.adopt.parentElement.hidden = edited !== null || !labelled || !unnamedRegion();
  $("#adopted").textContent = `Keep the ${plural(labelled, "picture")} labelled so far for this question`;
  const known = [...new Set([...questions.map((each) => each.question), ...ofFleet])].filter(Boolean);
  if (changed("known", known)) $("#known").replaceChildren(...known.map((name) => new Option(name)));
  $("#fleet-questions").textContent = ofFleet.length ? `Your fleet asks: ${ofFleet.join(", ")}.` : "";
  if (changed("region-list", regions.map(({ region, box, question, camera, zoom }) => [region, box, question, camera, zoom]))) {
    $("#region-list").replaceChildren(...regions.map((each) => button(`Change ${each.region || "the region"}`, async () => edit(each))));
  }
  $("#connection").textContent = mqtt ? `${connected ? "Connected" : "Not connected"} to ${mqtt}` : "";
  $("#remove-broker").hidden = !mqtt;
  if (changed("send-pictures", hasPictures)) $("#send-pictures").checked = hasPictures;
}

// The region whose labels a new question can take over: the only one that asks the unnamed question.
function unnamedRegion() {
  const unnamed = page.now.regions.filter((each) => !each.question);
  return unnamed.length === 1 && unnamed[0].camera === form.elements.camera.value ? unnamed[0] : undefined;
}

function edit(region) {
  form.reset();
  edited = region?.region ?? null;
  $("#editing").hidden = !region;
  form.elements.question.required = !region;
  $("#save-region").textContent = region ? "Save changes" : "Ask this question";
  if (region) {
    for (const key of ["region", "question", "camera"]) form.elements[key].value = region[key];
    if (region.region === region.question) form.elements.region.value = ""; // it stays named after its question
    form.elements.zoom.checked = region.zoom;
    enterBox(region.box);
    form.elements.question.focus();
  }
  showSetup();
  showLive();
}

form.onsubmit = guarded(async () => {
  const { region, question, camera, zoom, adopt } = form.elements;
  const values = { question: question.value, camera: camera.value, zoom: zoom.checked, box: enteredBox() };
  const adopted = adopt.checked && !adopt.parentElement.hidden ? unnamedRegion()?.region : undefined;
  const done = (answer) => {
    page.question = answer.question;
    $("#regions").open = false;
    edit(null);
  };
  await change("region", { old: edited ?? adopted ?? null, name: region.value, ...values }, { done });
});
$("#remove-region").onclick = guarded(() => change("remove-region", { name: edited }).then(() => edit(null)));
$("#cancel").onclick = () => edit(null);

$("#camera").onsubmit = guarded(async ({ target }) => {
  await change("camera", { name: target.elements.camera.value, source: target.elements.source.value });
  target.reset();
});
$("#broker").onsubmit = guarded(async ({ target }) => {
  await change("broker", { url: target.elements.url.value });
  target.reset();
});
$("#remove-broker").onclick = guarded(() => change("broker", { url: "" }));
$("#send-pictures").onchange = guarded(({ target }) => change("send-pictures", { on: target.checked }));
