// Shows the values of the second under the pointer. They come from the table of all numbers.
(() => {
  // The margins and the width of a plot, as in plot.rs.
  const LEFT = 62, RIGHT = 14, WIDTH = 960;
  const tip = document.getElementById("tip"), table = document.getElementById("numbers");
  const names = table.tHead.rows[0].cells, rows = table.tBodies[0].rows, end = Number(table.dataset.end);
  const cursors = document.querySelectorAll(".cursor");
  const timeColumn = document.getElementById("time")?.cellIndex;
  if (rows.length === 0) return;
  const step = rows.length > 1 ? Math.round(rows[1].cells[0].textContent - rows[0].cells[0].textContent) : 1;
  const warmup = Number(table.dataset.warmup);
  for (const figure of document.querySelectorAll("figure")) {
    const svg = figure.querySelector("svg"), { first, count } = figure.querySelector("figcaption").dataset;
    svg.addEventListener("mouseleave", () => {
      tip.style.display = "none";
      cursors.forEach((cursor) => { cursor.style.visibility = "hidden"; });
    });
    svg.addEventListener("mousemove", (event) => {
      const box = svg.getBoundingClientRect(), x = (event.clientX - box.left) / box.width * WIDTH;
      const row = Math.floor((x - LEFT) / (WIDTH - LEFT - RIGHT) * end / step);
      const cells = rows[Math.min(rows.length - 1, Math.max(0, row))].cells, second = Number(cells[0].textContent);
      for (const cursor of cursors) {
        const at = LEFT + (warmup + second + 0.5) / end * (WIDTH - LEFT - RIGHT);
        for (const name of ["x1", "x2"]) cursor.setAttribute(name, at);
        cursor.style.visibility = "visible";
      }
      const columns = Array.from({ length: Number(count) }, (_, at) => Number(first) + at);
      const lines = columns.map((at) => `${names[at].textContent}: ${cells[at].textContent}`);
      const time = timeColumn ? [cells[timeColumn].textContent] : [];
      tip.textContent = [`second ${second}`, ...time, ...lines].join("\n");
      tip.style.display = "block";
      const fits = innerWidth > event.clientX + 16 + tip.offsetWidth;
      tip.style.left = `${fits ? event.clientX + 16 : event.clientX - 16 - tip.offsetWidth}px`;
      tip.style.top = `${Math.min(event.clientY + 12, innerHeight - tip.offsetHeight - 8)}px`;
    });
  }
})();
