# refused: at '/persistence/enabled'
persistence: { enabled: false }
