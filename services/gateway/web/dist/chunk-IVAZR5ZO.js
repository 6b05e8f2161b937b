import{e as o}from"./chunk-MH5MQGV4.js";var r=()=>["Sys.Console","VM.Audit","VM.Migrate"].every(e=>o("/",e));export{r as a};
