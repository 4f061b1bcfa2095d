# refused: resources and applier.resources are aliases but have different values
resources: { limits: { memory: 4Gi } }
applier: { resources: { limits: { memory: 8Gi } } }
