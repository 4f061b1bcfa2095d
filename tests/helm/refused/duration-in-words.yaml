# refused: at '/config/source/clock_skew'
config: { source: { clock_skew: soon } }
