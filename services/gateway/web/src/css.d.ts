// Style sheets are imported for their side effect: the bundler collects them in app.css.
declare module "*.css";
