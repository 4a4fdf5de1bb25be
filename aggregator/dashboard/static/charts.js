// Draws each `.chart` with ECharts, from the figures in its `data-chart`. Only pages with a chart load this.

import "./vendor/echarts-6.1.0/echarts.min.js";

// These are legible on dark and light backgrounds, and avoid the red and green that indicate states.
const COLOURS = ["#14968f", "#c98a1b", "#7a6ff0", "#5b8def", "#b3679b", "#6b8e23", "#8c959f"];
const GREY = "#8c959f";
const LINE = { lineStyle: { color: "rgba(140, 149, 159, 0.25)" } };
const LABEL_GAP_PX = 8;
const LABEL_HEIGHT_PX = 14;
const BELOW_BUDGETS_PX = 40; // from the top of the ladder's chart

const when = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "short" });
const percent = (share) => `${(100 * share).toFixed(1)}%`;

function amount(value, unit) {
  const [scale, prefix] = [[1e9, "G"], [1e6, "M"], [1e3, "k"]].find(([least]) => value >= least) ?? [1, ""];
  return `${Number((value / scale).toPrecision(3))} ${prefix}${unit}`;
}

/** A tooltip for one point. ECharts would read a string as HTML, and marks quote what people wrote. */
function tooltip(describe) {
  const formatter = (point) => Object.assign(document.createElement("div"), { className: "tip", textContent: describe(point) });
  return { trigger: "item", formatter };
}

// --- axes ---

function axis(more = {}, label = {}) {
  const axisLabel = { color: GREY, hideOverlap: true, ...label };
  return { type: "value", nameTextStyle: { color: GREY, align: "left" }, axisLine: LINE, splitLine: LINE, axisLabel, ...more };
}

/** An axis with round ticks and some room around `shares`. ECharts' own range may go beyond 100%. */
function percentAxis(name, shares) {
  const low = Math.max(0, Math.floor(10 * Math.min(...shares) - 0.2));
  const high = Math.min(10, Math.ceil(10 * Math.max(...shares) + 0.2));
  const range = { min: low / 10, max: high / 10, interval: high - low <= 3 ? 0.05 : 0.1 };
  return axis({ name, ...range }, { formatter: (share) => `${(100 * share).toFixed(0)}%` });
}

/** A diamond and a vertical line for each point. They use the hidden second axis, which goes from 0 to 1. */
function markers(name, points, lineStyle, more) {
  const lines = points.map(({ value: [x] }) => ({ xAxis: x }));
  const markLine = { silent: true, symbol: "none", label: { show: false }, lineStyle, data: lines };
  return points.length ? [{ name, type: "scatter", yAxisIndex: 1, symbol: "diamond", data: points, markLine, ...more }] : [];
}

function changes(marks) {
  const points = marks.map(([at, text]) => ({ name: text, value: [1000 * at, 0] }));
  return markers("changes", points, { color: GREY, opacity: 0.6 }, {
    symbolSize: 14,
    z: 10,
    itemStyle: { color: GREY, opacity: 1 },
    tooltip: tooltip(({ name, value }) => `${when.format(value[0])}: ${name}`),
  });
}

// --- the kinds of charts ---

/** Accuracy over time, a line for each series. */
function accuracy({ title, series, marks }) {
  const lines = Object.entries(series).map(([name, points]) => ({
    name,
    type: "line",
    symbolSize: 6,
    data: points.map(([at, share]) => [1000 * at, share]),
    tooltip: { valueFormatter: percent },
  }));
  const shares = lines.flatMap((line) => line.data.map(([, share]) => share));
  return { x: axis({ type: "time" }), y: percentAxis(title, shares), series: [...lines, ...changes(marks)] };
}

function loss({ title, rounds, values }) {
  const x = axis({ type: "category", data: rounds.map((number) => `round ${number}`) });
  return { x, y: axis({ name: title }), series: [{ name: title, type: "line", symbolSize: 6, data: values }] };
}

/** Stacked amounts, with a column for each of the times `starts`. */
function columns({ unit, starts, series, marks }) {
  const bars = Object.entries(series).map(([name, values]) => ({
    name,
    type: "bar",
    stack: "all",
    barMaxWidth: 28,
    data: starts.map((start, index) => [1000 * start, values[index]]),
    tooltip: { valueFormatter: (value) => amount(value, unit) },
  }));
  const x = axis({ type: "time", minInterval: (1000 * (starts.at(-1) - starts[0])) / Math.max(1, starts.length - 1) });
  // The last column is at the start of its step, and a mark may be later.
  if (marks.length) x.max = 1000 * Math.max(starts.at(-1), ...marks.map(([at]) => at + 1));
  return { x, y: axis({}, { formatter: (value) => amount(value, unit) }), series: [...bars, ...changes(marks)] };
}

/**
 * Return layouts that keep labels inside the chart, and move each up (-1) or down (1) until it covers no earlier one.
 * A label that would rise among those of the budgets goes below its point instead.
 */
function layouts(chart) {
  const placed = [];
  return (direction, firstIndex) =>
    ({ dataIndex, rect: point, labelRect: { x, y, width } }) => {
      const box = { x: Math.min(x, chart.getWidth() - width), y, width };
      const covers = (other) =>
        box.x < other.x + other.width + LABEL_GAP_PX && other.x < box.x + width + LABEL_GAP_PX && Math.abs(box.y - other.y) < LABEL_HEIGHT_PX;
      placed.length = firstIndex + dataIndex;
      while (placed.some(covers)) box.y += direction * 2;
      if (box.y < BELOW_BUDGETS_PX) {
        box.y = point.y + point.height + LABEL_GAP_PX;
        while (placed.some(covers)) box.y += 2;
      }
      placed.push(box);
      return { dx: box.x - x, dy: box.y - y };
    };
}

/** Accuracy against energy: a line through the rungs, a dot for each device, and a vertical line for each budget. */
function ladder({ rungs, devices, budgets }, chart) {
  const label = { show: true, formatter: "{b}", color: GREY, distance: 8 };
  const named = tooltip(({ name }) => name);
  const apart = layouts(chart);
  const widest = 1.2 * Math.max(...[...rungs, ...devices].map(({ mj }) => mj));
  const steps = {
    name: "rungs",
    type: "line",
    symbol: "emptyCircle",
    symbolSize: 16,
    z: 8, // above the budgets' lines
    label: { ...label, fontWeight: "bold" },
    labelLayout: apart(-1, 0),
    tooltip: tooltip(({ name, value }) => `${name}: ${percent(value[1])}, ${amount(value[0], "")}mJ`),
    data: rungs.map(({ name, mj, accuracy }) => ({ name, value: [mj, accuracy] })),
  };
  const dots = {
    name: "devices",
    type: "scatter",
    symbolSize: 8,
    z: 10,
    label: { ...label, position: "bottom", distance: 10, width: 144, overflow: "truncate", formatter: ({ data }) => data.caption },
    labelLayout: apart(1, rungs.length),
    tooltip: named,
    data: devices.map(({ name, mj, accuracy, caption }) => ({ name, caption, value: [mj, accuracy], label: { show: Boolean(caption) } })),
  };
  const inRange = budgets.filter(({ mj }) => mj <= widest).map(({ name, mj }) => ({ name, value: [mj, 1] }));
  const limits = markers("budgets", inRange, {}, {
    symbolSize: 8,
    label: { ...label, position: "top", distance: 22, width: 128, overflow: "truncate", padding: [0, LABEL_GAP_PX] },
    labelLayout: { hideOverlap: true },
    tooltip: named,
  });
  const x = axis({ min: 0, max: widest }, { formatter: "{value} mJ", showMaxLabel: false });
  const y = percentAxis("", [...rungs, ...devices].map(({ accuracy }) => accuracy));
  return { x, y, series: [steps, dots, ...limits], trigger: "item" };
}

const KINDS = { accuracy, loss, columns, ladder };

// --- drawing ---

/** The figures that each element shows now. */
const drawn = new Map();

function draw(element) {
  if (!element.clientWidth || drawn.get(element) === element.dataset.chart) return;
  drawn.set(element, element.dataset.chart);
  const plot = element.firstElementChild;
  const chart = echarts.getInstanceByDom(plot) ?? echarts.init(plot, null, { renderer: "svg" });
  const figures = JSON.parse(element.dataset.chart);
  const { x, y, series, trigger = "axis" } = KINDS[figures.kind](figures, chart);
  const hasLegend = series.length > 1;
  const options = {
    animation: false,
    color: COLOURS,
    textStyle: { fontFamily: getComputedStyle(element).fontFamily },
    grid: { left: 8, right: 24, top: hasLegend ? 64 : 36, bottom: 8, outerBoundsMode: "same", outerBoundsContain: "axisLabel" },
    legend: { show: hasLegend, top: 0, left: 0, icon: "circle", itemWidth: 12, textStyle: { color: GREY } },
    tooltip: { trigger, confine: true },
    xAxis: x,
    yAxis: [y, { show: false, min: 0, max: 1 }],
    series,
  };
  chart.setOption({ series: [] }, { replaceMerge: ["series"] }); // or `apart` would get labels that it has moved already
  chart.resize();
  chart.setOption(options, { replaceMerge: ["series", "xAxis", "yAxis"] }); // keeps what the user has hidden in the legend
}

// A chart in a closed section has no size until the section opens.
const sizes = new ResizeObserver((entries) => {
  for (const { target } of entries) {
    if (drawn.has(target)) drawn.set(target, "");
    draw(target);
  }
});

export async function drawAll() {
  await document.fonts.ready; // labels are measured
  for (const element of drawn.keys()) {
    if (element.isConnected) continue;
    sizes.unobserve(element);
    echarts.dispose(element.firstElementChild);
    drawn.delete(element);
  }
  for (const element of document.querySelectorAll(".chart")) {
    sizes.observe(element);
    draw(element);
  }
}
