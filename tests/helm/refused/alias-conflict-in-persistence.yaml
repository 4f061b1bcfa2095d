# refused: persistence.size and applier.persistence.size
persistence: { size: 50Gi }
applier: { persistence: { size: 60Gi } }
