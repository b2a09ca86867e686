import type { FunctionComponent } from "preact";
import { ApiError } from "../api";
import { useLoad } from "../live";
import { Show } from "./basics";

/** Returns a component whose code is loaded when it is first shown. */
export function lazy<Props extends object>(load: () => Promise<{ default: FunctionComponent<Props> }>) {
  const failed = () => Promise.reject(new ApiError(0, "This part of the console failed to load. Reload the page."));
  return (props: Props) => (
    <Show of={useLoad("", () => load().catch(failed))}>{({ default: Loaded }) => <Loaded {...props} />}</Show>
  );
}
