# OpenShift, selected explicitly instead of detected.
openshift: true
