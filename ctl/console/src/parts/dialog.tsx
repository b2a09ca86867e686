import { signal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { useId, useLayoutEffect, useRef, useState } from "preact/hooks";
import { type ApiError, asApiError } from "../api";
import { plain } from "../format";
import { mayOperate } from "../session";
import { Command, type Parent, Problem } from "./basics";

/** The open dialog, if any. */
export const dialog = signal<ComponentChildren>(undefined);
export const closeDialog = () => void (dialog.value = undefined);

/** Without `onClose`, the user can't close it. */
export function Modal({ title, onClose, children }: Parent & { title: string; onClose?: () => void }) {
  const [element, id] = [useRef<HTMLDialogElement>(null), useId()];
  useLayoutEffect(() => {
    const opened = element.current!;
    opened.showModal();
    return () => {
      opened.onclose = null;
      opened.close();
    };
  }, []);
  useLayoutEffect(() => void (element.current!.onclose = onClose ?? (() => element.current!.showModal())));
  return (
    <dialog ref={element} aria-labelledby={id}>
      <h2 id={id} tabIndex={-1} autofocus={!!onClose}>
        {plain(title)}
      </h2>
      {children}
    </dialog>
  );
}

type ConfirmProps = Parent & {
  title: string;
  verb: string;
  command: (string | number)[];
  /** Makes the change. The dialog then closes, unless another has replaced it. */
  run: () => Promise<unknown>;
  disabled?: boolean;
  danger?: boolean;
};

/** Asks before a change, and shows its command line. */
export function Confirm({ title, verb, command, run, disabled, danger, children }: ConfirmProps) {
  const [[isBusy, error], setState] = useState<[boolean, ApiError?]>([false]);
  const submit = (event: Event) => {
    event.preventDefault();
    if (isBusy || disabled) return;
    const own = dialog.value;
    setState([true]);
    run().then(
      () => dialog.value === own && closeDialog(),
      (failure) => setState([false, asApiError(failure)]),
    );
  };
  return (
    <Modal title={title} onClose={closeDialog}>
      <form onSubmit={submit}>
        {children}
        <Command words={command} />
        {error && <Problem error={error} />}
        <footer>
          <button type="button" onClick={closeDialog}>
            Close
          </button>
          <button class={danger ? "danger" : "primary"} disabled={disabled || isBusy}>
            {isBusy ? "Working…" : verb}
          </button>
        </footer>
      </form>
    </Modal>
  );
}

export const NEEDS_OPERATOR = "This needs the role operator.";

/** A button that opens a dialog, if the user may change the object `on`, or without `on` the whole cluster. */
export const Action = (
  props: Parent & { on?: string; opens: ComponentChildren; primary?: boolean; disabled?: boolean },
) => (
  <button
    class={props.primary ? "primary" : ""}
    disabled={props.disabled || !mayOperate(props.on)}
    title={mayOperate(props.on) ? undefined : NEEDS_OPERATOR}
    onClick={() => (dialog.value = props.opens)}
  >
    {props.children}
  </button>
);
