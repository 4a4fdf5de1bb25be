// A gallery for each class, in which pictures are moved or deleted, and the class is renamed, merged or deleted.

import { addNaming, makeSelectable } from "./rows.js";
import { $, all, button, change, changed, get, guarded, make, page, plural, settle } from "./shared.js";

export async function showClasses() {
  const { labelled, classes: names, review } = page.now;
  const question = page.question;
  if (changed("class-question", question)) $("#classes").replaceChildren();
  $("#delete-question").hidden = !question && page.now.questions.length < 2;
  if (!changed("classes", [question, labelled, names, review])) return;
  const { classes } = await get("classes");
  if (question !== page.question) return;
  const before = new Map(all("#classes > details").map((each) => [each.dataset.name, each]));
  const parts = classes.map((each) => updated(before.get(each.name) ?? classOf(each.name), each));
  if (parts.length !== before.size || parts.some((part) => !part.isConnected)) {
    $("#classes").replaceChildren(...parts);
    settle();
  }
}

function updated(part, { name, pictures, removed }) {
  const note = removed ? ", not used because the fleet has removed this class" : "";
  $("summary", part).textContent = `${name}: ${pictures ? plural(pictures, "picture") : "from the fleet"}${note}`;
  if (part.dataset.pictures !== String(pictures) && part.open && !$("[aria-pressed=true]", part)) load(part, 0).catch(() => {});
  part.dataset.pictures = pictures;
  $(".gallery", part).hidden = !pictures;
  return part;
}

function classOf(name) {
  const question = page.question;
  const part = $("#class").content.firstElementChild.cloneNode(true);
  part.dataset.name = $(".gallery", part).dataset.class = name;
  addNaming($(".gallery", part));
  part.ontoggle = guarded(async () => part.open && load(part, 0));
  $(".more", part).onclick = guarded(() => load(part, all("[data-id]", part).length));
  $(".rename", part).onsubmit = guarded(({ target }) => change("rename-class", { question, name, new: target.elements.name.value }));
  $(".rename", part).append(button("Delete class", () => change("delete-class", { question, name }), { className: "delete" }));
  return part;
}

async function load(part, skip) {
  const { pictures, more } = await get("gallery", { name: part.dataset.name, skip });
  const buttons = pictures.map((url, at) => {
    const picture = make("button", { type: "button", ariaPressed: "false", ariaLabel: `Select picture ${skip + at + 1}` },
      make("img", { src: url, alt: "", loading: "lazy" }));
    picture.dataset.id = url;
    picture.tabIndex = skip + at ? -1 : 0;
    return makeSelectable(picture);
  });
  $(".pictures", part)[skip ? "append" : "replaceChildren"](...buttons);
  $(".more", part).hidden = !more;
}

$("#delete-question").onclick = guarded(() => change("delete-question", { question: page.now.question }));
