import js from "@eslint/js";
import hooks from "eslint-plugin-react-hooks";
import { defineConfig } from "eslint/config";
import globals from "globals";
import typescript from "typescript-eslint";

const MARKUP = {
  selector: "JSXAttribute[name.name='dangerouslySetInnerHTML'], MemberExpression[property.name='innerHTML']",
  message: "Names come from users and must stay text.",
};
const UNSEEN = {
  selector:
    "JSXOpeningElement[name.name=/^(Action|Bulk)Dialog$/]:has(JSXAttribute[name.name='loses'])" +
    ":not(:has(JSXAttribute[name.name='seen']))",
  message: "A destructive dialog says with `seen` what it applies to.",
};

export default defineConfig(
  { ignores: ["dist", "generated"] },
  js.configs.recommended,
  {
    files: ["src/**/*.{ts,tsx}"],
    // The rules that need types would check the whole program a second time, after tsc.
    extends: [typescript.configs.strict, hooks.configs.flat.recommended],
    rules: { "no-restricted-syntax": ["error", MARKUP, UNSEEN] },
  },
  // The tests pass functions to the browser, so they see both sets of globals.
  { files: ["**/*.js"], languageOptions: { globals: { ...globals.node, ...globals.browser } } },
  { rules: { eqeqeq: ["error", "smart"] } },
);
