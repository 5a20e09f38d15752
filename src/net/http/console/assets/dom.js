// Builds and updates the page. This is the only module that writes text into the document.
//
// Keys and values are untrusted, so nothing here parses markup: a string always becomes a text
// node. A view describes its contents with `h`, and `render` changes only what differs, so that a
// refresh keeps the focus, the scroll positions and the selected text.

const SVG = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "path"]);

/** The description from which each element was last rendered. */
const rendered = new WeakMap();

/**
 * Describes an element, as in `h("td.number", { title: "Total" }, 12)`.
 *
 * The attributes are optional. `onclick` and the like set handlers, `key` identifies an element
 * whose position may change, `--name` sets a CSS variable, and `data-selectable` suspends updates
 * while text in the element is selected. A child is a description, a string, a number, an array of
 * children, or an element that the caller manages. `null`, `undefined` and booleans are omitted.
 */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const hasAttributes = children[0]?.constructor === Object && !("tag" in children[0]);
  const { key, ...attributes } = hasAttributes ? children.shift() : {};
  attributes.class = [...classes, attributes.class].filter(Boolean).join(" ") || null;
  return { tag, key, attributes, children };
}

/** Makes the children of `parent` match the descriptions, reusing the existing nodes. */
export function render(parent, ...children) {
  const unused = Map.groupBy(parent.childNodes, (node) => identity(rendered.get(node) ?? node));
  const nodes = children
    .flat(Infinity)
    .filter((child) => child != null && typeof child !== "boolean")
    .map((child) => {
      const old = unused.get(identity(child))?.shift();
      return child instanceof Node ? child : update(old, child);
    });
  for (const node of [...unused.values()].flat()) node.remove();

  // Moving an element would take the focus from it, so its siblings move instead.
  nodes.forEach((node, index) => {
    if (node.parentNode === parent && node.contains(document.activeElement)) {
      while (parent.childNodes[index] !== node) parent.childNodes[index].remove();
    } else if (parent.childNodes[index] !== node) {
      parent.insertBefore(node, parent.childNodes[index] ?? null);
    }
  });
}

/** Returns a value that is equal for a description and the nodes that may be reused for it. */
function identity(child) {
  if (child instanceof Element) return child;
  return child.tag ? `${child.tag} ${child.key ?? ""}` : "text";
}

function update(node, description) {
  if (!description.tag) {
    node ??= document.createTextNode("");
    if (node.data !== String(description)) node.data = description;
    return node;
  }
  const { tag, attributes, children } = description;
  node ??= SVG_TAGS.has(tag) ? document.createElementNS(SVG, tag) : document.createElement(tag);
  if (attributes["data-selectable"] && holdsSelection(node)) return node;
  const before = rendered.get(node)?.attributes ?? {};
  for (const name of Object.keys({ ...before, ...attributes })) {
    if (before[name] !== attributes[name]) setAttribute(node, name, attributes[name]);
  }
  rendered.set(node, description);
  render(node, children);
  return node;
}

function setAttribute(node, name, value) {
  if (name.startsWith("on") || name === "selected") node[name] = value;
  else if (name.startsWith("--")) node.style.setProperty(name, value ?? null);
  else if (value == null || value === false) node.removeAttribute(name);
  else node.setAttribute(name, value === true ? "" : value);
}

function holdsSelection(node) {
  const selection = getSelection();
  return !selection.isCollapsed && node.contains(selection.getRangeAt(0).commonAncestorContainer);
}
