// What the server cannot do: local times, filters in the URL, the selection of devices, and the dialog's window.
// htmx sends all requests for HTML, and morphs the page into each new drawing, which keeps focus and input.

"use strict";

(() => {
  const { clock, zone: knownZone } = document.currentScript.dataset;
  const byId = (id) => document.getElementById(id);
  const all = (selector) => [...document.querySelectorAll(selector)];
  const refresh = () => htmx.trigger(byId("page"), "refresh");

  /** Handle the clicks on elements that match a selector, also on those that are drawn later. */
  function onClick(selector, handle) {
    document.addEventListener("click", (event) => {
      const element = event.target.closest(selector);
      if (element) handle(element, event);
    });
  }

  // --- times ---

  const servedAt = performance.timeOrigin + performance.getEntriesByType("navigation")[0].responseStart;
  const ahead = 1000 * clock - servedAt; // the aggregator's clock minus the browser's
  const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
  const brief = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit" });
  const exact = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "long" });

  function span(seconds) {
    const whole = Math.max(0, Math.floor(seconds));
    for (const [unit, length] of [["d", 86400], ["h", 3600], ["min", 60]])
      if (whole >= 2 * length) return `${Math.floor(whole / length)} ${unit}`;
    return `${whole} s`;
  }

  const shapes = {
    ago: (at, now) => `${span(now - at)} ago`,
    for: (at, now) => span(now - at),
    until: (at, now) => span(at - now),
    at: (at) => brief.format(at * 1000),
    exact: (at) => exact.format(at * 1000),
  };

  function writeTimes() {
    for (const time of all("time")) {
      const at = Date.parse(time.dateTime);
      const text = shapes[time.dataset.shape](at / 1000, (Date.now() + ahead) / 1000);
      if (time.textContent !== text) time.textContent = text;
      time.title ||= exact.format(at); // each drawing removes it
    }
  }

  /** The server needs the zone for the days of charts and filters. */
  function reportZone() {
    if (knownZone === zone) return;
    document.cookie = `bitfleet-zone=${zone}; path=/; max-age=31536000; samesite=lax`;
    refresh();
  }

  // --- filters: the URL holds them, so that links, reloading and the back button work ---

  function showFilters() {
    const query = new URLSearchParams(location.search);
    for (const field of all("[data-filter]")) field.value = query.get(field.name) ?? "";
  }

  function changeQuery(query, method) {
    history[method](null, "", query ? `?${query}` : location.pathname);
    refresh();
  }

  document.addEventListener("input", ({ target: field }) => {
    if (field.matches("#job")) location.assign(field.value);
    if (!field.matches("[data-filter]")) return;
    const query = new URLSearchParams(location.search);
    query.delete("show"); // a filtered list starts at the top
    if (field.value) query.set(field.name, field.value);
    else query.delete(field.name);
    changeQuery(query.toString(), field.matches("select") ? "pushState" : "replaceState");
  });

  onClick("a[data-choice]", (link, event) => {
    if (event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    changeQuery(link.search.slice(1), "pushState");
    showFilters();
  });

  window.addEventListener("popstate", () => {
    showFilters();
    refresh();
  });

  // --- selected devices: the ticked rows, so a row that a filter hides is no longer selected ---

  /** After "Select all", the filter of that moment and the devices that were unticked since. Otherwise null. */
  let everyDevice = null;

  let latestCount = null;

  /** An unticked device that has left the list may still match the filter. Only the server knows that. */
  async function countSelection(bar) {
    if (!everyDevice) return all(".pick:checked").length;
    const unticked = all(".pick:not(:checked)").length;
    if (unticked === everyDevice.except.size) return bar.dataset.count - unticked;
    const body = new URLSearchParams();
    addSelection(body);
    const answer = await fetch(bar.dataset.recount, { method: "POST", body });
    return Number(await answer.text());
  }

  async function showSelection() {
    const bar = byId("selection");
    if (!bar || bar.dataset.matches !== everyDevice?.matches) everyDevice = null;
    if (!bar) return;
    if (everyDevice) for (const box of all(".pick")) box.checked = !everyDevice.except.has(box.value);
    const counting = countSelection(bar).catch(() => NaN);
    latestCount = counting;
    const count = await counting;
    if (counting !== latestCount || Number.isNaN(count)) return; // the next drawing counts again
    const text = `${count.toLocaleString("en")} selected`;
    if (byId("selected").textContent !== text) byId("selected").textContent = text;
    bar.classList.toggle("active", count > 0);
  }

  onClick("#select-all", () => {
    everyDevice = { matches: byId("selection").dataset.matches, except: new Set() };
    showSelection();
  });

  onClick("#select-none", () => {
    everyDevice = null;
    for (const box of all(".pick")) box.checked = false;
    showSelection();
    byId("select-all").focus();
  });

  onClick(".pick", (box) => {
    everyDevice?.except[box.checked ? "delete" : "add"](box.value);
    showSelection();
  });

  /** Thousands of names would not fit into a request, so "all" stands for the devices that the filter matches. */
  function addSelection(form) {
    if (everyDevice) {
      form.append("all", "yes");
      for (const name of everyDevice.except) form.append("except", name);
    } else {
      for (const box of all(".pick:checked")) form.append("target", box.value);
    }
  }

  // --- the dialog ---

  const hasSecret = () => Boolean(byId("dialog").querySelector("[data-secret]"));
  const isRunning = () => Boolean(byId("dialog").querySelector("form.htmx-request:not([data-at-once]), [aria-busy]"));
  let isKeyUsed = false;
  let isKeySaved = false;

  function showDialog() {
    const dialog = byId("dialog");
    if (!dialog.open) dialog.showModal();
    const first = dialog.querySelector("[autofocus], [data-focus]");
    first.focus();
    first.select?.();
    isKeyUsed = false;
    isKeySaved = false;
  }

  /** Let the server forget the dialog, and with it any secret. */
  function endDialog() {
    const content = byId("dialog").firstElementChild;
    if (content) navigator.sendBeacon(content.dataset.close);
  }

  function closeDialog() {
    const dialog = byId("dialog");
    endDialog();
    htmx.trigger(dialog.firstElementChild, "htmx:abort");
    dialog.replaceChildren();
    dialog.close();
  }

  onClick("[data-close-dialog]", () => {
    if (isRunning()) return;
    const losesKey = byId("release-key") && isKeyUsed && !isKeySaved;
    if (losesKey && !confirm("You have not saved release.key, and cannot get it later. Close anyway?")) return;
    closeDialog();
  });

  onClick("#download", () => (isKeyUsed = true));
  onClick("#release-key", () => (isKeySaved = true));

  document.addEventListener("keydown", (event) => {
    if (event.key !== "Escape" || !byId("dialog").open) return;
    event.preventDefault();
    if (!hasSecret() && !isRunning()) closeDialog();
  });

  // For browsers that ignore `closedby`.
  document.addEventListener("cancel", (event) => event.preventDefault(), true);

  window.addEventListener("beforeunload", (event) => {
    if (hasSecret()) event.preventDefault();
  });

  window.addEventListener("pagehide", endDialog);

  // The second click of a double click would hit whatever the first one has put under the pointer.
  document.addEventListener(
    "click",
    (event) => {
      if (event.detail < 2 || !event.target.closest("button, a:not([data-choice])")) return;
      event.preventDefault();
      event.stopImmediatePropagation();
    },
    true,
  );

  onClick("[data-copy]", async (button) => {
    const code = button.previousElementSibling;
    try {
      await navigator.clipboard.writeText(code.innerText);
    } catch {
      getSelection().selectAllChildren(code); // without TLS, browsers allow only this
      document.execCommand("copy");
    }
    button.textContent = "Copied";
    setTimeout(() => (button.textContent = "Copy"), 1500);
  });

  // A plain link would leave the page to show an error.
  onClick("[data-download]", async (button) => {
    if (button.ariaBusy) return;
    button.ariaBusy = "true";
    showRefusal("");
    try {
      const answer = await fetch(button.dataset.download, { method: "POST" });
      if (!answer.ok) throw new Error(refusalIn(await answer.text()));
      const href = URL.createObjectURL(await answer.blob());
      Object.assign(document.createElement("a"), { href, download: button.dataset.file }).click();
      setTimeout(() => URL.revokeObjectURL(href), 60000);
    } catch (error) {
      showRefusal(`Nothing was downloaded: ${error.message}`);
    }
    button.ariaBusy = null;
  });

  // --- answers ---

  const NO_ANSWER = "The aggregator does not answer. Try again: the command will not run twice.";

  function refusalIn(text) {
    try {
      return JSON.parse(text).detail;
    } catch {
      return NO_ANSWER; // the error page of a proxy
    }
  }

  /** Show why a command was rejected: in its dialog, or as a notice if the dialog has not opened. */
  function showRefusal(text) {
    if (byId("dialog").open) {
      byId("refusal").textContent = text;
      return;
    }
    const notice = byId("refused").content.cloneNode(true);
    notice.querySelector("p").textContent = text;
    byId("notices").replaceChildren(notice);
  }

  onClick("[data-dismiss]", () => byId("notices").replaceChildren());

  const isCommand = (element) => element.matches("form, button");

  document.addEventListener("input", ({ target }) => {
    if (target.closest("#dialog")) showRefusal("");
  });

  document.addEventListener("htmx:config:request", (event) => {
    const { sourceElement: source, request } = event.detail.ctx;
    if (source.matches("[data-poll]") && document.hidden) event.preventDefault();
    if (source.closest("#selection")) addSelection(request.body);
    if (source.matches("form")) showRefusal("");
  });

  document.addEventListener("htmx:after:request", (event) => {
    const { sourceElement: source, response, text } = event.detail.ctx;
    const isSignedOut = response.raw.redirected;
    if (source.matches("#page, #poll")) {
      document.body.classList.toggle("signed-out", isSignedOut);
      document.body.classList.toggle("offline", !response.raw.ok);
    }
    if (response.raw.ok && !isSignedOut) return;
    event.preventDefault(); // nothing is swapped
    if (isSignedOut && !byId("dialog").open) {
      location.reload(); // which leads to the sign-in, and back here
    } else if (isCommand(source)) {
      showRefusal(isSignedOut ? "You are no longer signed in." : refusalIn(text));
      if (byId("effect")) htmx.trigger(byId("effect"), "refused");
    }
  });

  document.addEventListener("htmx:error", ({ detail: { ctx } }) => {
    if (ctx?.sourceElement.matches("#page, #poll")) document.body.classList.add("offline");
    else if (ctx && isCommand(ctx.sourceElement)) showRefusal(NO_ANSWER);
  });

  // --- after each drawing ---

  let focused = null;

  function finishDrawing() {
    writeTimes();
    showSelection();
    if (document.querySelector(".chart")) import("./charts.js").then((charts) => charts.drawAll());
  }

  document.addEventListener("htmx:before:swap", () => (focused = document.activeElement));

  document.addEventListener("htmx:after:settle", ({ target, detail }) => {
    const wasSubmitted = detail.task.sourceElement.matches("form");
    if (target.id === "dialog") showDialog();
    if (target.id === "notices") closeDialog();
    if (wasSubmitted) refresh();
    if (!focused.isConnected && document.activeElement === document.body) {
      const heading = byId("dialog").open ? byId("dialog-title") : document.querySelector("h1");
      heading.focus({ preventScroll: true }); // the focused button is gone
    }
    finishDrawing();
  });

  // After htmx has started, which waits for the same event.
  document.addEventListener("DOMContentLoaded", () => {
    showFilters();
    finishDrawing();
    reportZone();
    setInterval(writeTimes, 1000);
  });
})();
