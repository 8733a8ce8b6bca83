// Files and directories that are dragged onto the page.

import { useEffect, useState } from "react";
import { messageOf } from "../../api/client";
import { count } from "../../lib/format";
import { toast } from "../../ui/dialogs";

const FILES_MAX = 100_000;

/** A file, and its path below the folder that it goes to. */
export interface Chosen {
  file: File;
  path: string;
}

/** Calls `onDrop` with all files that are dropped, also those in directories. It is true while some are dragged. */
export function useDrop(onDrop: ((files: Chosen[]) => void) | false): boolean {
  const [isOver, setOver] = useState(false);
  useEffect(() => {
    if (!onDrop) return;
    const handle = (event: DragEvent) => {
      const transfer = event.dataTransfer;
      const isOnFileField = event.target instanceof HTMLInputElement && event.target.type === "file";
      if (!transfer?.types.includes("Files") || isOnFileField) return;
      // Otherwise the browser would leave the console to show the file.
      event.preventDefault();
      const isFree = document.querySelector("dialog[open]") === null;
      transfer.dropEffect = isFree ? "copy" : "none";
      setOver(isFree && event.type === "dragover");
      if (!isFree || event.type !== "drop") return;
      filesOf(transfer).then(
        (files) => (files.length > 0 ? onDrop(files) : toast("There are no files in what was dropped.")),
        (error: unknown) => toast(`What was dropped could not be read. ${messageOf(error)}`),
      );
    };
    const types = ["dragover", "dragleave", "drop"] as const;
    types.forEach((type) => document.addEventListener(type, handle));
    return () => types.forEach((type) => document.removeEventListener(type, handle));
  }, [onDrop]);
  return isOver;
}

async function filesOf({ items }: DataTransfer): Promise<Chosen[]> {
  // The items can be read only until the event ends.
  const dropped = [...items].map((item) => ({ entry: item.webkitGetAsEntry(), file: item.getAsFile() }));
  const all: Chosen[] = [];
  for (const { entry, file } of dropped) {
    if (entry?.isDirectory) await collect(entry, entry.name, all);
    else if (file) all.push({ file, path: file.name });
  }
  return all;
}

async function collect(entry: FileSystemEntry, path: string, all: Chosen[]): Promise<void> {
  if (entry.isFile) {
    const file = await new Promise<File>((resolve, reject) => (entry as FileSystemFileEntry).file(resolve, reject));
    if (all.push({ file, path }) > FILES_MAX) throw new Error(`It has more than ${count(FILES_MAX)} files.`);
    return;
  }
  const reader = (entry as FileSystemDirectoryEntry).createReader();
  // A directory is read in batches, until one is empty.
  const next = () => new Promise<FileSystemEntry[]>((resolve, reject) => reader.readEntries(resolve, reject));
  for (let batch = await next(); batch.length > 0; batch = await next()) {
    for (const child of batch) await collect(child, `${path}/${child.name}`, all);
  }
}
