// A change that takes several requests. If one fails, those before it are undone.

export interface Step {
  command: string;
  run: () => Promise<unknown>;
  /** What the step creates, and how to remove that. */
  creates?: { name: string; command: string; undo: () => Promise<unknown> };
}

interface Errors {
  describe: (error: unknown) => string;
  /** True if the failed request may still have taken effect. */
  isUncertain: (error: unknown) => boolean;
}

/** Runs the steps in order. The error of a failure says what is left. */
export async function runSteps(steps: Step[], { describe, isUncertain }: Errors): Promise<void> {
  for (const [index, step] of steps.entries()) {
    try {
      await step.run();
    } catch (error) {
      const left: string[] = [];
      // It may also be the thing of someone else that has this name, so it is not removed.
      if (step.creates && isUncertain(error)) {
        left.push(`The ${step.creates.name} may have been created. If so, remove it with:\n${step.creates.command}`);
      }
      for (const { creates } of steps.slice(0, index).reverse()) {
        await creates
          ?.undo()
          .catch(() => left.push(`The ${creates.name} is left. Remove it with:\n${creates.command}`));
      }
      throw new Error(
        [describe(error), ...left, left.length > 0 ? "Then try again." : "Nothing is left behind."].join("\n"),
        { cause: error },
      );
    }
  }
}
