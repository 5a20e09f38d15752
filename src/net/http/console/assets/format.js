// Formats quantities with three significant digits and a unit. An unknown value becomes a dash.

export const UNKNOWN = "–";

const known = (format) => (value) => (Number.isFinite(value) ? format(value) : UNKNOWN);
const digits = (value) => String(Number(value.toPrecision(3)));

/** Divides by `step` until the value is below it, and appends the unit. */
function scaled(value, step, units) {
  let unit = 0;
  for (; value >= step - 0.5 && unit < units.length - 1; unit++) value /= step;
  return (value >= 999.5 ? Math.round(value) : digits(value)) + units[unit];
}

/** 1234567 becomes "1,234,567". */
export const count = known((value) => Math.round(value).toLocaleString("en"));

/** 12345 becomes "12.3k". */
export const compact = known((value) =>
  scaled(value < 10 ? Number(value.toFixed(1)) : Math.round(value), 1000, ["", "k", "M", "G"]),
);

/** 12345 becomes "12.3k/s". */
export const rate = known((value) =>
  value > 0 && value < 0.05 ? "<0.1/s" : `${compact(value)}/s`,
);

/** 1536 becomes "1.5 KiB". */
export const bytes = known((value) => scaled(value, 1024, [" B", " KiB", " MiB", " GiB", " TiB"]));

/** 1500 microseconds become "1.5 ms". */
export const micros = known((value) => (value ? scaled(value, 1000, [" µs", " ms", " s"]) : "0"));

/** 0.123 becomes "12%". */
export const percent = known((share) =>
  share > 0 && share < 0.005 ? "<1%" : `${Math.round(share * 100)}%`,
);

/** 3700 seconds become "1 h 1 min". */
export const duration = known((seconds) => {
  const whole = Math.max(0, Math.floor(seconds));
  const [minutes, hours, days] = [60, 3600, 86400].map((unit) => Math.floor(whole / unit));
  if (days) return `${days} d ${hours % 24} h`;
  if (hours) return `${hours} h ${minutes % 60} min`;
  return minutes ? `${minutes} min ${whole % 60} s` : `${whole} s`;
});

const CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const DAY = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });

/** Formats Unix milliseconds as the browser's time of day, with the date unless it is today. */
export const time = known((ms) => {
  const isToday = new Date(ms).toDateString() === new Date().toDateString();
  return isToday ? CLOCK.format(ms) : `${DAY.format(ms)} ${CLOCK.format(ms)}`;
});

/** `plural(2, "key")` returns "2 keys". */
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

/** `[2, 3]` becomes "nodes 2 and 3". */
export const nodeList = (ids) =>
  `node${ids.length === 1 ? "" : "s"} ${new Intl.ListFormat("en-GB").format(ids.map(String))}`;

export const capitalised = (text) => text.charAt(0).toUpperCase() + text.slice(1);
