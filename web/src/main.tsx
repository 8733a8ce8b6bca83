// The entry point.

import { QueryClientProvider } from "@tanstack/react-query";
import { StrictMode } from "react";
import { createRoot } from "react-dom/client";
import { Router } from "wouter";
import { queryClient } from "./api/client";
import { ROOT } from "./lib/root";
import { App } from "./shell/App";
import "./styles/base.css";
import "./styles/components.css";
import "./styles/hosts.css";
import "./styles/selection.css";
import "./styles/buckets.css";
import "./styles/policies.css";
import "./styles/lifecycle.css";

createRoot(document.getElementById("root") as HTMLElement).render(
  <StrictMode>
    <QueryClientProvider client={queryClient}>
      <Router base={ROOT}>
        <App />
      </Router>
    </QueryClientProvider>
  </StrictMode>,
);
