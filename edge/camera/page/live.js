// The live pictures with their regions, and the answers, which one tap corrects.

import { prependRows } from "./rows.js";
import { $, all, button, change, changed, classesOf, make, page, percent, post, settle } from "./shared.js";

const EDGES = ["left", "top", "right", "bottom"];
const HOLD_MS = 3000; // after a tap the picture stays this long, so that the next tap can correct its label
const CAPTION_SHARE = 0.12; // of the picture's height, on a phone
const LIVE_S = 5;
const fields = $("#region").elements;

export const enteredBox = () => EDGES.map((edge) => fields[edge].value / 100);
export const enterBox = (box) => EDGES.forEach((edge, at) => (fields[edge].value = Math.round(100 * box[at])));
const caption = ({ region, seen }) => (region ? `${region}: ` : "") + (seen ?? "no prediction");

function takenAt(age) {
  if (!(age > LIVE_S)) return "";
  if (age < 120) return `, ${age} s ago`;
  return age < 7200 ? `, ${Math.round(age / 60)} min ago` : `, ${Math.round(age / 3600)} h ago`;
}

export function showLive() {
  const { cameras, regions } = page.now;
  if (changed("cameras", cameras.map((each) => each.camera))) $("#live").replaceChildren(...cameras.map(liveOf));
  all(".live").forEach((live, at) => {
    const { camera, live: url, age_s: age } = cameras[at];
    const own = regions.filter((each) => each.camera === camera);
    live.hidden = !url;
    if (url) loadFrame(live, url, [page.now.run, cameras[at].frame, own.map(({ box, question, zoom }) => [box, question, zoom])]);
    const marks = own.flatMap((each) => [boxAt(each.box), captionAt(each.box, caption(each) + percent(each) + takenAt(age))]);
    if ($("#regions").open && fields.camera.value === camera) marks.push(boxAt(enteredBox(), "box entered"));
    $("div", live).replaceChildren(...marks);
  });
  if (changed("regions", regions.map((each) => [each.region, each.question, each.camera, classesOf(each.question)]))) {
    $("#answers").replaceChildren(...regions.map(answerOf));
    settle($("#view"));
  }
  all("#answers .seen").forEach((seen, at) => {
    if (seen.textContent !== caption(regions[at])) seen.textContent = caption(regions[at]);
  });
}

// Replaces the picture if `content` has changed. Each picture gets an ID, under which the device remembers that frame.
async function loadFrame(live, url, content) {
  const key = JSON.stringify(content);
  if (live.isLoading || live.holds || live.dataset.key === key) return;
  const frame = crypto.getRandomValues(new Uint32Array(2)).join("-");
  const picture = make("img", { src: `${url}&frame=${frame}`, alt: $("img", live).alt, draggable: false });
  live.isLoading = true;
  const isLoaded = await picture.decode().then(() => true, () => false);
  live.isLoading = false;
  if (!isLoaded || live.holds) return;
  $("img", live).replaceWith(picture);
  Object.assign(live.dataset, { key, frame });
  live.style.setProperty("--ratio", picture.naturalWidth / picture.naturalHeight);
}

// Stops a live picture until `until` has ended, and for a while after that.
function hold(live, until) {
  const count = (step) => live.classList.toggle("held", (live.holds += step) > 0);
  count(1);
  Promise.allSettled([until]).then(() => setTimeout(() => count(-1), HOLD_MS));
}

function liveOf({ camera }) {
  const picture = make("img", { alt: `The live picture of ${camera || "the camera"}` });
  const live = make("div", { className: "live", holds: 0 }, picture, make("div"));
  live.dataset.camera = camera;
  live.onpointerdown = (start) => $("#regions").open && drag(live, camera, start);
  return live;
}

const inPercent = (share) => `${100 * share}%`;

function boxAt([left, top, right, bottom], className = "box") {
  const box = make("div", { className });
  box.style.inset = [top, 1 - right, 1 - bottom, left].map(inPercent).join(" ");
  return box;
}

// A caption is outside its box if there is room, and runs towards the wider side of the picture.
function captionAt([left, top, right, bottom], text) {
  const label = make("span", { className: "caption" }, text);
  const [side, margin] = left <= 1 - right ? ["left", left] : ["right", 1 - right];
  label.style[side] = inPercent(margin);
  label.style.maxWidth = inPercent(1 - margin);
  if (top >= CAPTION_SHARE) label.style.bottom = inPercent(1 - top);
  else label.style.top = inPercent(1 - bottom >= CAPTION_SHARE ? bottom : top);
  return label;
}

function drag(live, camera, start) {
  const frame = live.getBoundingClientRect();
  const share = (value, first, size) => Math.min(1, Math.max(0, (value - first) / size));
  live.setPointerCapture(start.pointerId);
  live.onpointermove = (end) => {
    const xs = [start, end].map((point) => share(point.clientX, frame.left, frame.width));
    const ys = [start, end].map((point) => share(point.clientY, frame.top, frame.height));
    fields.camera.value = camera;
    enterBox([Math.min(...xs), Math.min(...ys), Math.max(...xs), Math.max(...ys)]);
    showLive();
  };
  live.onlostpointercapture = () => (live.onpointermove = null);
}

function answerOf({ region, question, camera }) {
  const shownLive = () => all(".live").find((each) => each.dataset.camera === camera);
  const withFrame = (send) => async () => {
    const live = shownLive();
    if (live.hidden || !live.dataset.frame) throw new Error("There is no picture to label yet.");
    const sent = send({ region, frame: live.dataset.frame });
    hold(live, sent);
    await sent.catch((error) => {
      delete live.dataset.key; // the device may have forgotten this frame
      throw error;
    });
  };
  const keep = async (values) => {
    const { html } = await post("keep", values);
    page.question = question;
    await page.refresh();
    prependRows(html);
  };
  const names = classesOf(question).map((name) => button(`It is ${name}`, withFrame((values) => change("keep", { ...values, name, existing: true }))));
  return make("div", { className: "answer" },
    make("p", { className: "seen", ariaLive: "polite" }),
    make("div", { className: "buttons names" }, ...names, button("Label this picture", withFrame(keep), { className: "plain" })));
}

$("#regions").ontoggle = $("#region").oninput = showLive;
