import type { ComponentChildren } from "preact";
import { count } from "../format";
import { param, setParams } from "../router";

const ROWS_PER_PAGE = 50;

/** A heading that starts with `>` is aligned right, and one that starts with `?` is hidden on a phone. */
type Columns<T> = Record<string, (row: T) => ComponentChildren>;

export function Table<T>(props: {
  label: string;
  rows: T[];
  columns: Columns<T>;
  empty: ComponentChildren;
  page?: string;
}) {
  if (props.rows.length === 0) return <>{props.empty}</>;
  const { shown, pager } = paged(props.rows, ROWS_PER_PAGE, props.page);
  const columns = Object.entries(props.columns).map(([heading, cell]) => ({
    heading: heading.replace(/^[>?]+/, ""),
    style: `${heading.includes(">") ? "number" : ""} ${heading.includes("?") ? "wide" : ""}`,
    cell,
  }));
  return (
    <>
      <div class="scroll" tabIndex={0} role="group" aria-label={props.label}>
        <table>
          <thead>
            <tr>
              {columns.map(({ heading, style }) => (
                <th class={style}>{heading}</th>
              ))}
            </tr>
          </thead>
          <tbody>
            {shown.map((row) => (
              <tr>
                {columns.map(({ cell, style }) => (
                  <td class={style}>{cell(row)}</td>
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {pager}
    </>
  );
}

/** Returns the page that the URL's parameter `name` selects, and buttons to turn it. */
export function paged<T>(all: T[], size: number, name = "page") {
  const last = Math.max(Math.ceil(all.length / size), 1);
  const page = Math.min(Math.max(parseInt(param(name)) || 1, 1), last);
  const [first, shown] = [(page - 1) * size, all.slice((page - 1) * size, page * size)];
  const pager = last > 1 && (
    <div class="pager">
      <span class="dim">
        {count(first + 1)}–{count(first + shown.length)} of {count(all.length)}
      </span>
      <button disabled={page === 1} onClick={() => setParams({ [name]: String(page - 1) })}>
        Previous
      </button>
      <button disabled={page === last} onClick={() => setParams({ [name]: String(page + 1) })}>
        Next
      </button>
    </div>
  );
  return { shown, pager };
}
