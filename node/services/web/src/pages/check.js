for (const form of document.querySelectorAll("form[data-check]")) {
  const told = form.querySelector("[data-told]");
  let waiting;
  let last = 0;
  form.addEventListener("input", () => {
    clearTimeout(waiting);
    waiting = setTimeout(async () => {
      const now = ++last;
      try {
        const body = new URLSearchParams(new FormData(form));
        const answer = await fetch(form.dataset.check, { method: "POST", body });
        const text = answer.ok ? await answer.text() : "";
        if (now === last) told.textContent = text;
      } catch {
        told.textContent = "";
      }
    }, 400);
  });
}
