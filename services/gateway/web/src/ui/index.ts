// The component kit. The modules of the first view import its parts directly, so that forms and tables load later.
export { Button } from "./button.js";
export { Dialog, openDialog } from "./dialog.js";
export * from "./fields.js";
export * from "./form.js";
export * from "./format.js";
export * from "./icon.js";
export * from "./links.js";
export { Menu, type MenuItem } from "./menu.js";
export * from "./parts.js";
export * from "./query.js";
export * from "./states.js";
export * from "./table.js";
export { toast } from "./toast.js";
export * from "./use-form.js";
