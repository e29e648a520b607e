// Keeps every column of the tables in sight. A table that is too wide wraps its cells, or else lists each row's cells
// with their titles. Only a large cluster's matrix of forwards scrolls sideways.

const LAYOUTS = ['tight', 'listed'];

export function keepTablesFitted(page) {
  let isDue = false;
  const fitSoon = () => {
    if (isDue) return;
    isDue = true;
    requestAnimationFrame(() => {
      isDue = false;
      page.querySelectorAll('.wide').forEach(fit);
    });
  };
  const changes = { subtree: true, childList: true, attributeFilter: ['hidden', 'open'] };
  new MutationObserver(fitSoon).observe(page, changes);
  addEventListener('resize', fitSoon);
}

function fit(box) {
  // A shorter layout would reset the scroll positions while it is tried.
  const { offsetHeight, scrollTop } = box;
  if (box.classList.contains('tight')) box.style.minHeight = `${offsetHeight}px`;
  box.classList.remove(...LAYOUTS);

  for (const layout of box.matches('.large .forwards *') ? [] : LAYOUTS) {
    if (box.scrollWidth <= box.clientWidth) break;
    box.classList.add(layout);
  }
  if (box.classList.contains('listed')) labelCells(box.querySelector('table'));
  box.style.removeProperty('min-height');
  if (box.scrollTop !== scrollTop) box.scrollTop = scrollTop;
}

function labelCells(table) {
  const titles = Array.from(table.tHead.rows[0]?.cells ?? [], (cell) => cell.textContent);
  for (const cell of table.querySelectorAll('td')) cell.dataset.title = titles[cell.cellIndex] ?? '';
}
