// Applies the light or dark theme before the first paint: the user's choice, or else the system's.
(() => {
  const system = matchMedia("(prefers-color-scheme: dark)");
  const chosen = () => localStorage.getItem("iotdb.theme");
  const apply = () => {
    document.documentElement.dataset.theme = chosen() ?? (system.matches ? "dark" : "light");
    dispatchEvent(new Event("theme"));
  };
  system.addEventListener("change", apply);
  window.switchTheme = () => {
    const other = document.documentElement.dataset.theme === "dark" ? "light" : "dark";
    if ((other === "dark") === system.matches) localStorage.removeItem("iotdb.theme");
    else localStorage.setItem("iotdb.theme", other);
    apply();
  };
  apply();
})();
