// Builds the UI into dist/, as index.html and flat files under assets/, which is the layout that `addax ui` serves.
import { defineConfig } from "vite";

export default defineConfig({
  build: {
    chunkSizeWarningLimit: 800,
    // The bundle contains other people's packages, whose licenses require their notices.
    license: { fileName: "licenses.md" },
    reportCompressedSize: false,
    rollupOptions: {
      // The "use client" directives of the component library matter only for server-side rendering.
      onwarn: (warning, warn) => warning.code !== "MODULE_LEVEL_DIRECTIVE" && warn(warning),
    },
  },
});
