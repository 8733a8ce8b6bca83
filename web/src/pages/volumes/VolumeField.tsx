// A field for the name of an existing volume, which offers the names that match.

import { keepPreviousData } from "@tanstack/react-query";
import { api, call, useLive } from "../../api/client";
import { useSettled } from "../../lib/browser";
import { type Bound, TextField } from "../../ui/fields";

const TYPING_PAUSE_MS = 150;

export function VolumeField(field: Bound<string>) {
  const query = { search: useSettled(field.value, TYPING_PAUSE_MS), all: false, limit: 20 };
  const read = () => call(api.GET("/volumes", { params: { query } }));
  const { data } = useLive(["volumes", query], ["volumes"], read, { placeholderData: keepPreviousData });
  return <TextField label="Volume" suggestions={data?.items.map(({ name }) => name) ?? []} {...field} />;
}
