// The tree model in the sidebar: its levels, and its series with their newest values.

import { make } from "../dom.js";
import { age, number } from "../formats.js";
import { records, scalar } from "../server.js";
import { fixedListing, listing, sortedListing } from "./listing.js";
import { lastNode, nodes, unquote } from "./paths.js";
import { appendPages, branch, leaf, nameAndDetail, row } from "./rows.js";
import { listSeries, newestOf } from "./series.js";

/** Creates the row of a series. */
export function seriesRow({ path, type }, host, name = unquote(lastNode(path))) {
  const element = leaf({ id: path, name, detail: type.toLowerCase(), title: `${path} (${type})` }, () =>
    host.onSeries(path),
  );
  element.classList.add("series");
  element.append(make("span", { class: "value" }), make("span", { class: "age" }));
  return element;
}

/** Shows the newest point and its age in rows of series. */
export async function showNewest(rows, signal) {
  if (!rows.length) return;
  const paths = rows.map(({ dataset }) => dataset.path);
  const points = await newestOf(paths, signal);
  for (const element of rows) {
    const point = points.get(element.dataset.path);
    element.querySelector(".value").textContent = point ? number(point.value) : "";
    element.querySelector(".age").textContent = point ? age(point.time) : "none yet";
  }
}

/** Appends the children of a path, and returns their number. */
export async function appendLevel(container, path, host) {
  const children = await listing(
    (limit, offset) => records(`SHOW CHILD PATHS ${path} LIMIT ${limit} OFFSET ${offset}`, limit),
    () => scalar(`COUNT NODES ${path}.* LEVEL = ${nodes(path).length}`),
    (child) => unquote(lastNode(child.ChildPaths)),
  );
  const isComplete = children.items.length === children.total;
  const isInner = (child) => child.NodeTypes !== "TIMESERIES";
  const inner = children.items.filter(isInner);
  if (inner.length > 1 && path !== "root") container.append(fleetBranch(path, inner, host));
  const render = (child) => isInner(child) && levelBranch(child, children.total === 1, host);
  await appendPages(container, isComplete ? fixedListing(inner) : children, render);
  if (inner.length < children.total) await appendSeries(container, path, host);
  return children.total;
}

function levelBranch({ ChildPaths: path, NodeTypes: kind }, isOnlyChild, host) {
  const options = { id: path, name: unquote(lastNode(path)), title: path, symbol: kind === "DATABASE" && "database" };
  return branch({ ...options, isOpen: isOnlyChild || host.isOpen(path) }, (below) => appendLevel(below, path, host));
}

async function appendSeries(container, device, host) {
  const series = await listSeries(`${device}.*`);
  const click = () => host.onSeries(`${device}.*`);
  if (series.total > 1)
    container.append(row({ class: "row action", on: { click } }, nameAndDetail(`All ${number(series.total)} series`)));
  await appendPages(container, series, (entry) => seriesRow(entry, host));
}

/** Creates a branch with a pattern for each measurement of the devices below a path. */
function fleetBranch(path, children, host) {
  const devices = `${path}.${children.every((child) => child.NodeTypes === "DEVICE") ? "*" : "**"}`;
  return branch(
    { id: devices, name: "All devices", symbol: "fleet", title: devices, isOpen: host.isOpen(devices) },
    async (below) => {
      const { items } = await listSeries(`${devices}.*`);
      const types = new Map(items.map((series) => [lastNode(series.path), series.type]));
      await appendPages(below, sortedListing([...types.keys()], unquote), (name) => {
        const id = `${devices}.${name}`;
        return leaf({ id, name: unquote(name), detail: types.get(name).toLowerCase(), title: id }, () =>
          host.onSeries(id),
        );
      });
    },
  );
}
