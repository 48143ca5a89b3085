export { load } from "./app.js";
export { CinnabarError } from "./servers.js";
export { write } from "./write.js";
