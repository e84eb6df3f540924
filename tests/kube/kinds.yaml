# An object of each kind that a new cluster may lack, with zero values that only a pointer can hold.
apiVersion: v1
kind: ConfigMap
metadata: {name: web, labels: {fixture: ""}}
data: {empty: "", text: "no"}
binaryData: {bytes: /w==}
immutable: false
---
apiVersion: v1
kind: Secret
metadata: {name: web, labels: {fixture: ""}}
data: {empty: "", password: YQ==}
---
apiVersion: v1
kind: Service
metadata: {name: web, labels: {fixture: ""}}
spec: {selector: {app: web}, ports: [{name: a, port: 80}, {name: b, port: 81, targetPort: b}]}
---
apiVersion: v1
kind: LimitRange
metadata: {name: web, labels: {fixture: ""}}
spec: {limits: [{type: PersistentVolumeClaim, min: {storage: 0}, max: {storage: 1.5Gi}}]}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: web, labels: {fixture: ""}}
spec: {hard: {services.loadbalancers: 0}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: kinds, labels: {fixture: ""}}
spec: {capacity: {storage: 1Mi}, accessModes: [ReadWriteOnce], hostPath: {path: /a}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: web, labels: {fixture: ""}}
spec: {accessModes: [ReadWriteMany], storageClassName: "", resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: PodTemplate
metadata: {name: web, labels: {fixture: ""}}
template: {metadata: {labels: {app: a}}, spec: {tolerations: [],
    containers: [{name: c, image: registry.example/busybox:1}]}}
---
apiVersion: v1
kind: ReplicationController
metadata: {name: web, labels: {fixture: ""}}
spec:
  replicas: 0
  template: {metadata: {labels: {app: rc}}, spec: {tolerations: [],
    containers: [{name: c, image: registry.example/busybox:1}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: zeros, labels: {fixture: ""}}
spec:
  nodeSelector: {no-such: node}
  terminationGracePeriodSeconds: 0
  automountServiceAccountToken: false
  securityContext: {runAsUser: 0, supplementalGroups: [0, 7]}
  volumes: [{name: a, emptyDir: {}}, {name: b, configMap: {name: web, defaultMode: 0}}]
  containers:
  - name: c
    image: registry.example/busybox:1
    args: [""]
    env: [{name: A, value: ""}, {name: B, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}]
    resources: {requests: {cpu: 0}}
    livenessProbe: {grpc: {port: 1}}
    readinessProbe: {httpGet: {port: b}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, labels: {fixture: ""}}
spec:
  replicas: 0
  strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 50%}}
  selector: {matchLabels: {app: deploy}}
  template: {metadata: {labels: {app: deploy}}, spec: {tolerations: [],
    containers: [{name: c, image: registry.example/busybox:1}]}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: web, labels: {fixture: ""}}
spec:
  selector: {matchLabels: {app: web}}
  template: {metadata: {labels: {app: web}}, spec: {tolerations: [],
    containers: [{name: c, image: registry.example/busybox:1}]}}
  volumeClaimTemplates:
  - {metadata: {name: a}, spec: {accessModes: [ReadWriteMany], resources: {requests: {storage: 1Mi}}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web, labels: {fixture: ""}}
spec:
  selector: {matchLabels: {app: ds}}
  template: {metadata: {labels: {app: ds}}, spec: {nodeSelector: {no-such: node}, tolerations: [],
    containers: [{name: c, image: registry.example/busybox:1}]}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: web, labels: {fixture: ""}}
spec:
  suspend: true
  backoffLimit: 0
  template: {metadata: {labels: {app: job}}, spec: {restartPolicy: Never, tolerations: [],
    containers: [{name: c, image: registry.example/busybox:1}]}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: web, labels: {fixture: ""}}
spec:
  schedule: '@yearly'
  jobTemplate:
    spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: a}]}}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web, labels: {fixture: ""}}
spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web, labels: {fixture: ""}}
spec: {maxUnavailable: 0, selector: {}}
---
apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {name: kinds, labels: {fixture: ""}}
spec: {request: REQUEST, signerName: example.com/a, usages: [client auth]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web, labels: {fixture: ""}}
spec: {rules: [{http: {paths: [{path: /, pathType: Prefix,
  backend: {service: {name: web, port: {number: 80}}}}]}}]}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: kinds, labels: {fixture: ""}}
spec: {controller: example.com/a}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web, labels: {fixture: ""}}
spec: {podSelector: {}, ingress: [{}]}
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: kinds, labels: {fixture: ""}}
handler: a
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: web, labels: {fixture: ""}}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: kinds, labels: {fixture: ""}}
value: -1
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: kinds, labels: {fixture: ""}}
provisioner: example.com/a
allowVolumeExpansion: false
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: kinds, labels: {fixture: ""}}
spec: {attachRequired: false}
---
apiVersion: storage.k8s.io/v1
kind: CSINode
metadata: {name: kinds, labels: {fixture: ""}}
spec: {drivers: []}
---
apiVersion: storage.k8s.io/v1
kind: CSIStorageCapacity
metadata: {name: web, labels: {fixture: ""}}
storageClassName: kinds
capacity: 0
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttachment
metadata: {name: kinds, labels: {fixture: ""}}
spec: {attacher: a, nodeName: a, source: {persistentVolumeName: none}}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: kinds, labels: {fixture: ""}}
driverName: a
parameters: {a: b}
---
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: kinds, labels: {fixture: ""}}
spec: {config: [{opaque: {driver: a.example.com, parameters: {a: [0, null]}}}]}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: web, labels: {fixture: ""}}
spec: {devices: {requests: [{name: a, exactly: {deviceClassName: kinds}}]}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: web, labels: {fixture: ""}}
spec: {spec: {}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: kinds, labels: {fixture: ""}}
spec: {driver: a.example.com, allNodes: true, pool: {name: a, generation: 0, resourceSliceCount: 1},
  devices: [{name: a, attributes: {a: {int: 0}, b: {bool: false}}}]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: kinds, labels: {fixture: ""}}
webhooks:
- {name: a.example.com, admissionReviewVersions: [v1], sideEffects: None, failurePolicy: Ignore,
  clientConfig: {service: {namespace: kinds, name: web}},
  rules: [{operations: [CREATE], apiGroups: [none.example.com], apiVersions: [v1], resources: [a]}]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: kinds, labels: {fixture: ""}}
webhooks:
- {name: a.example.com, admissionReviewVersions: [v1], sideEffects: None, failurePolicy: Ignore,
  clientConfig: {service: {namespace: kinds, name: web}},
  rules: [{operations: [CREATE], apiGroups: [none.example.com], apiVersions: [v1], resources: [a]}]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: kinds, labels: {fixture: ""}}
spec:
  validations: [{expression: 'true'}]
  matchConstraints:
    resourceRules: [{operations: [CREATE], apiGroups: [none.example.com], apiVersions: [v1], resources: [a]}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: kinds, labels: {fixture: ""}}
spec: {policyName: kinds, validationActions: [Audit]}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: mice.example.com, labels: {fixture: ""}}
spec: {group: example.com, scope: Namespaced, names: {kind: Mouse, plural: mice},
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}},
    subresources: {status: {}}, additionalPrinterColumns: [{name: A, type: string, jsonPath: .a}]}],
  conversion: {strategy: Webhook, webhook: {conversionReviewVersions: [v1],
    clientConfig: {service: {namespace: kinds, name: web}}}}}
