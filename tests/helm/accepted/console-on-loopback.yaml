# The console for kubectl port-forward.
console: { enabled: true }
