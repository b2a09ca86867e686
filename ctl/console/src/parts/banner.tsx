// Says what is wrong with the cluster as a whole, and whether the page can be believed.
import { useEffect, useRef } from "preact/hooks";
import type { Api } from "../api";
import { outdatedSinceMs, reconnectWatches, usePoll } from "../live";
import { statusOf } from "../status";
import { Message, oldAge } from "./basics";

export function Banner() {
  const { data, error, atMs } = usePoll<Api<"Cluster">>("cluster", {}, 1500);
  // The login covers the page after a 401.
  const isCutOff = !!error?.isTemporary && error.code !== 401;
  const [tone, status] = statusOf(data?.summary);
  const isOutdated = isCutOff || (!!data?.summary && tone === "bad");

  const currentAtMs = useRef(0);
  if (!isOutdated && atMs) currentAtMs.current = atMs;
  useEffect(() => {
    outdatedSinceMs.value = isOutdated ? currentAtMs.current : undefined;
  }, [isOutdated]);

  const down = data?.schedulers.filter((one) => !one.reachable).length;
  const state = useRef<string | undefined>(undefined);
  useEffect(() => {
    const next = error ? "down" : data && `${down} ${isOutdated}`;
    if (state.current && state.current !== next) reconnectWatches();
    state.current = next;
  }, [!error, down, isOutdated]);

  const problem = isCutOff ? error.message.replace(/\.$/, "") : data?.summary?.message;
  return (
    <div class="banners" role="status">
      {problem && (
        <p class={`notice banner ${isCutOff ? "bad" : tone}`}>
          <strong>{isCutOff ? "No updates" : status}: </strong>
          <Message text={problem} />.{isOutdated && <strong aria-live="off"> {oldAge(currentAtMs.current)}</strong>}
        </p>
      )}
    </div>
  );
}
